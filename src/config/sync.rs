//! Mirrors and feeds in the configuration file: one `[[sync]]` block each, with a name and a [`SyncDeclaration`].
//!
//! An invalid block is rejected before the node starts.

use serde::de::{Deserialize, Deserializer, Error};

use crate::types::Name;
use crate::wire::SyncDeclaration;

/// A sync, as it was given.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SyncSettings {
    /// What it is called.
    pub name: Name,
    /// What it does.
    pub declaration: SyncDeclaration,
}

impl<'de> Deserialize<'de> for SyncSettings {
    fn deserialize<D: Deserializer<'de>>(file: D) -> Result<Self, D::Error> {
        let mut block = toml::Table::deserialize(file)?;
        let name = block.remove("name").ok_or_else(|| D::Error::missing_field("name"))?;
        let name: Name = name.as_str().unwrap_or_default().parse().map_err(D::Error::custom)?;
        let wrong = |error: String| D::Error::custom(format!("the sync {name}: {error}"));
        let declaration: SyncDeclaration = block.try_into().map_err(|error| wrong(error.to_string()))?;
        // Made to be thrown away: it is checked with it.
        declaration.add(&name, false, false).map_err(|invalid| wrong(invalid.detail))?;
        Ok(Self { name, declaration })
    }
}

#[cfg(test)]
mod tests {
    use super::super::Settings;

    fn read(text: &str) -> Result<Settings, String> {
        toml::from_str(text).map_err(|error| error.to_string())
    }

    #[test]
    fn a_block_is_what_the_api_takes_with_a_name() {
        let file = "[[sync]]\nname = \"orders\"\nsink = \"kafka://a/orders\"\ndata = [{ from = \"orders/\" }]\n\
                    [[sync]]\nname = \"shop\"\nsource = [\"http://a:1\"]\ndata = [{ from = \"a/\", into = \"b/\" }]\nperiod_ms = 5000\n";
        let syncs = read(file).unwrap().sync.unwrap();
        assert_eq!(syncs.iter().map(|sync| sync.name.as_str()).collect::<Vec<_>>(), ["orders", "shop"]);
        assert_eq!(syncs[0].declaration.sink.as_deref(), Some("kafka://a/orders"));
        assert_eq!((syncs[1].declaration.period_ms, syncs[1].declaration.data[0].into.as_str()), (Some(5_000), "b/"));
    }

    #[test]
    fn a_block_that_makes_no_sense_is_refused_with_its_name() {
        for (block, why) in [
            ("sink = \"https://a\"\ndata = []", "missing field `name`"),
            ("name = \"a b\"\nsink = \"https://a\"\ndata = []", "a name has"),
            ("name = \"a\"\nsink = \"https://a\"\ndata = []", "the sync a: `data`"),
            ("name = \"a\"\nsnik = \"https://a\"\ndata = []", "unknown field `snik`"),
        ] {
            let error = read(&format!("[[sync]]\n{block}\n")).unwrap_err();
            assert!(error.contains(why) && error.contains("line"), "{error}");
        }
    }
}
