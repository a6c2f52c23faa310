//! Unpacks a support bundle, for the tests of `doctor --bundle`.

use std::collections::BTreeMap;
use std::io::Read as _;

use serde_json::Value;

/// The text of each file, by its path below the bundle's directory.
pub(crate) struct Bundle(pub(crate) BTreeMap<String, String>);

impl Bundle {
    pub(crate) fn unpack(bytes: &[u8]) -> Self {
        let mut files = BTreeMap::new();
        for entry in tar::Archive::new(flate2::read::GzDecoder::new(bytes)).entries().unwrap() {
            let (mut entry, mut text) = (entry.unwrap(), String::new());
            entry.read_to_string(&mut text).unwrap();
            let path = entry.path().unwrap().strip_prefix("quorate-bundle").unwrap().display().to_string();
            assert!(files.insert(path, text).is_none(), "a file is there twice");
        }
        Self(files)
    }

    pub(crate) fn json(&self, path: &str) -> Value {
        serde_json::from_str(self.0.get(path).unwrap_or_else(|| panic!("no {path}: {:?}", self.errors()))).unwrap()
    }

    /// The requests that failed, each as `NODE WHAT: ERROR`.
    pub(crate) fn errors(&self) -> Vec<String> {
        let manifest: Value = serde_json::from_str(&self.0["manifest.json"]).unwrap();
        let line = |error: &Value| {
            let [node, what, error] = ["node", "what", "error"].map(|field| error[field].as_str().unwrap());
            format!("{node} {what}: {error}")
        };
        manifest["errors"].as_array().unwrap().iter().map(line).collect()
    }

    pub(crate) fn assert_lacks(&self, secret: &str) {
        for (path, text) in &self.0 {
            assert!(!text.contains(secret), "{path} has {secret}: {text}");
        }
    }
}
