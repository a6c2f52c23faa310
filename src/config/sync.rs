//! Mirrors and feeds in the configuration file: one `[[sync]]` block each, with a name and a [`SyncDeclaration`].
//!
//! An invalid block is rejected before the node starts.

use std::fmt;

use serde::de::value::SeqAccessDeserializer;
use serde::de::{Deserialize, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

use crate::types::Name;
use crate::wire::{SyncDeclaration, spelling};

/// One `[[sync]]` block.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SyncSettings {
    /// The name of the sync.
    pub name: Name,
    /// Its source or sink, data and options.
    pub declaration: SyncDeclaration,
}

impl<'de> Deserialize<'de> for SyncSettings {
    fn deserialize<D: Deserializer<'de>>(file: D) -> Result<Self, D::Error> {
        let mut block = Map::<String, Value>::deserialize(file)?;
        let name = block.remove("name").ok_or_else(|| D::Error::missing_field("name"))?;
        let name: Name = name
            .as_str()
            .unwrap_or_default()
            .parse()
            .map_err(|error| D::Error::custom(format!("the name of this sync: {error}")))?;
        let wrong = |error: String| D::Error::custom(format!("the sync {name}: {error}"));
        if block.contains_key("copy_users") {
            return Err(wrong(format!("copy_users is not a setting; run 'quorate sync copy-users {name}' once")));
        }
        // As on the command line, a list may be one string.
        if let Some(Value::String(urls)) = block.get("source") {
            let urls = urls.split(',').map(str::trim).collect();
            block.insert("source".to_owned(), urls);
        }
        if let Some(prefix @ Value::String(_)) = block.get_mut("data") {
            *prefix = Value::Array(vec![prefix.take()]);
        }
        spelling::to_canonical(&mut block).map_err(|error| wrong(error.to_string()))?;
        let declaration =
            SyncDeclaration::deserialize(Value::Object(block)).map_err(|error| wrong(error.to_string()))?;
        declaration.check().map_err(|invalid| wrong(invalid.detail))?;
        Ok(Self { name, declaration })
    }
}

/// Reads the `[[sync]]` blocks.
pub(super) fn blocks<'de, D: Deserializer<'de>>(file: D) -> Result<Option<Vec<SyncSettings>>, D::Error> {
    struct Blocks;

    impl<'de> Visitor<'de> for Blocks {
        type Value = Vec<SyncSettings>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a [[sync]] block for each sync")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, blocks: A) -> Result<Self::Value, A::Error> {
            Vec::deserialize(SeqAccessDeserializer::new(blocks))
        }

        fn visit_map<A: MapAccess<'de>>(self, _: A) -> Result<Self::Value, A::Error> {
            Err(A::Error::custom("write [[sync]], with two brackets, above each sync, and its name as name = \"NAME\""))
        }
    }

    file.deserialize_any(Blocks).map(Some)
}

#[cfg(test)]
mod tests {
    use super::super::NodeSettings;

    fn read(text: &str) -> Result<NodeSettings, String> {
        toml::from_str(text).map_err(|error| error.to_string())
    }

    #[test]
    fn a_sync_block_parses_into_a_name_and_an_api_declaration() {
        let file = "[[sync]]\nname = \"orders\"\nsink = \"kafka://a/orders\"\ndata = [{ from = \"orders/\" }]\n\
                    [[sync]]\nname = \"shop\"\nsource = [\"http://a:1\"]\ndata = [{ from = \"a/\", into = \"b/\" }]\nperiod_ms = 5000\n";
        let syncs = read(file).unwrap().sync.unwrap();
        assert_eq!(syncs.iter().map(|sync| sync.name.as_str()).collect::<Vec<_>>(), ["orders", "shop"]);
        assert_eq!(syncs[0].declaration.sink.as_deref(), Some("kafka://a/orders"));
        assert_eq!((syncs[1].declaration.period_ms, syncs[1].declaration.data[0].into.as_str()), (Some(5_000), "b/"));
    }

    #[test]
    fn a_sync_block_accepts_the_value_syntax_of_the_command_line() {
        let declaration = |lines: &str| read(&format!("[[sync]]\nname = 's'\n{lines}")).unwrap().sync.unwrap();
        assert_eq!(
            declaration("source = 'http://a:1, http://b:1'\ndata = ['a/', 'b/=c/']\nperiod = '1h'\nverify = '1D'"),
            declaration(
                "source = ['http://a:1', 'http://b:1']\ndata = [{ from = 'a/' }, { from = 'b/', into = 'c/' }]\n\
                 period_ms = 3600000\nverify_ms = 86400000"
            )
        );
        for hold in ["hold = '1KiB'", "hold_bytes = '1KiB'", "hold = 1024"] {
            let syncs = declaration(&format!("sink = 'https://a'\ndata = 'a/'\n{hold}"));
            assert_eq!(syncs[0].declaration.hold_bytes, Some(1_024), "{hold}");
        }
        assert!(read("[sync]\nname = 'shop'").unwrap_err().contains("write [[sync]]"));
    }

    #[test]
    fn an_invalid_block_is_rejected_with_its_name() {
        for (block, why) in [
            ("sink = \"https://a\"\ndata = []", "missing field `name`"),
            ("name = \"a b\"\nsink = \"https://a\"\ndata = []", "a name has"),
            ("name = \"a\"\nsink = \"https://a\"\ndata = []", "the sync a: `data`"),
            ("name = \"a\"\ncopy_users = true", "run 'quorate sync copy-users a'"),
            ("name = \"a\"\nsnik = \"https://a\"\ndata = []", "unknown field `snik`"),
        ] {
            let error = read(&format!("[[sync]]\n{block}\n")).unwrap_err();
            assert!(error.contains(why) && error.contains("line"), "{error}");
        }
    }
}
