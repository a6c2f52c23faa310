//! Converts a sync's declaration to the command that creates or replaces it.

use bytes::Bytes;

use crate::state::MirrorChange;
use crate::types::Name;
use crate::wire::{Invalid, SyncDeclaration};

impl SyncDeclaration {
    /// The command that creates this sync.
    ///
    /// # Errors
    /// The declaration is invalid.
    #[doc(hidden)]
    pub fn add(&self, name: &Name, is_paused: bool, overwrites: bool) -> Result<MirrorChange, Invalid> {
        let (declaration, prefixes) = self.encode()?;
        Ok(MirrorChange::Add { name: name.to_string(), declaration, prefixes, is_paused, overwrites })
    }

    /// The command that replaces an existing sync, which must write the same local keys.
    ///
    /// # Errors
    /// The declaration is invalid.
    #[doc(hidden)]
    pub fn replace(&self, name: &Name) -> Result<MirrorChange, Invalid> {
        let (declaration, prefixes) = self.encode()?;
        Ok(MirrorChange::Declare { name: name.to_string(), declaration, prefixes })
    }

    /// The declaration as it is stored, and the local prefixes that the sync writes. A feed writes none.
    fn encode(&self) -> Result<(Bytes, Vec<Bytes>), Invalid> {
        self.check()?;
        let declaration = serde_json::to_vec(self).map_err(|error| Invalid::request(error.to_string()))?;
        let written = self.data.iter().filter(|_| self.sink.is_none()).map(|part| Bytes::from(part.into.clone()));
        Ok((declaration.into(), written.collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(json: serde_json::Value) -> Result<MirrorChange, String> {
        let declaration: SyncDeclaration = serde_json::from_value(json).map_err(|error| error.to_string())?;
        declaration.add(&"s".parse().unwrap(), false, false).map_err(|invalid| invalid.detail)
    }

    #[test]
    fn a_mirror_owns_its_destination_prefixes_and_a_feed_owns_none() {
        let data = serde_json::json!([{ "from": "a/" }, { "from": "b/", "into": "c/" }]);
        let prefixes = |json| match check(json) {
            Ok(MirrorChange::Add { prefixes, .. }) => prefixes,
            other => panic!("{other:?}"),
        };
        let mirror = serde_json::json!({ "source": ["http://a:1"], "data": data });
        assert_eq!(prefixes(mirror), [Bytes::from("a/"), Bytes::from("c/")]);
        assert!(prefixes(serde_json::json!({ "sink": "https://a/b", "data": data })).is_empty());
    }

    #[test]
    fn an_invalid_setting_is_rejected_by_name() {
        let data = serde_json::json!([{ "from": "a/" }]);
        let source = serde_json::json!(["http://a:1"]);
        let webhook = "https://a/b";
        for (json, why) in [
            (serde_json::json!({ "data": data }), "either `source`"),
            (serde_json::json!({ "data": data, "source": source, "sink": webhook }), "either `source`"),
            (serde_json::json!({ "data": [], "sink": webhook }), "`data`"),
            (serde_json::json!({ "data": data, "sink": "ftp://a" }), "`sink`"),
            (serde_json::json!({ "data": data, "source": source, "changes_only": true }), "`changes_only`"),
            (serde_json::json!({ "data": data, "source": source, "period_ms": 1 }), "`period_ms`"),
            (serde_json::json!({ "data": data, "source": source, "verify_ms": 1 }), "`verify_ms`"),
            (serde_json::json!({ "data": data, "sink": webhook, "verify_ms": 100_000 }), "`verify_ms`"),
            (serde_json::json!({ "data": data, "sink": webhook, "batch": 0 }), "`batch`"),
            (serde_json::json!({ "data": data, "sink": webhook, "sasl": "plain" }), "`sasl`"),
            (serde_json::json!({ "data": data, "sink": "nats://a/b", "batch": 5 }), "`batch`"),
            (serde_json::json!({ "data": data, "sink": "kafka://a/b", "secret_file": "s" }), "`secret_file`"),
            (serde_json::json!({ "data": data, "sink": "kafka://a/b", "user": "u" }), "`user`"),
            (serde_json::json!({ "data": data, "sink": "kafka://a/b", "sasl": "other" }), "scram-sha-512"),
            (serde_json::json!({ "data": data, "sink": "kafka://a/b", "sasl": "plain" }), "in plaintext"),
            (serde_json::json!({ "data": data, "sink": webhook, "other": 1 }), "unknown field `other`"),
        ] {
            let error = check(json.clone()).unwrap_err();
            assert!(error.contains(why), "{json}: {error}");
        }
    }
}
