//! Warnings about arguments that are accepted, but may not do what the user expects: ambiguous durations, times and
//! sizes, certificate files with blocks that are ignored, and JWT claims that users can edit.

use std::path::PathBuf;

use clap::{ArgMatches, Command};

use crate::config::{HistoryRetention, Rate, Size, Span};
use crate::tls;
use crate::types::WallTime;
use crate::types::units::Quantity;

/// The warnings for a command line, including values from the environment.
pub(in crate::cli) fn of_arguments(definition: &Command, matches: &ArgMatches) -> Vec<String> {
    let mut warnings = Vec::new();
    for argument in definition.get_arguments() {
        let id = argument.get_id().as_str();
        let values = matches.try_get_raw(id).ok().flatten().into_iter().flatten().filter_map(|value| value.to_str());
        if let Some(quantity) = quantity(matches, id) {
            let name = argument.get_long().map_or_else(|| id.to_owned(), |long| format!("--{long}"));
            warnings.extend(values.filter_map(|text| Some(format!("{name}: {}", quantity.ambiguity(text)?))));
        } else if let ("cacert" | "cert", Ok(Some(path))) = (id, matches.try_get_one::<PathBuf>(id)) {
            warnings.extend(tls::ignored_certificates(path));
        }
    }
    if let Some((name, matches)) = matches.subcommand()
        && let Some(definition) = definition.find_subcommand(name)
    {
        warnings.extend(of_arguments(definition, matches));
    }
    // Global options appear at every subcommand level, so remove duplicate warnings.
    warnings.sort();
    warnings.dedup();
    warnings
}

fn quantity(matches: &ArgMatches, id: &str) -> Option<Quantity> {
    let types = [
        (matches!(matches.try_get_one::<Span>(id), Ok(Some(_))), Quantity::Duration),
        (matches!(matches.try_get_one::<Size>(id), Ok(Some(_))), Quantity::Size),
        (matches!(matches.try_get_one::<Rate>(id), Ok(Some(_))), Quantity::Rate),
        (matches!(matches.try_get_one::<HistoryRetention>(id), Ok(Some(_))), Quantity::Retention),
        (matches!(matches.try_get_one::<WallTime>(id), Ok(Some(_))), Quantity::Time),
    ];
    types.into_iter().find_map(|(has_type, quantity)| has_type.then_some(quantity))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::cli::Cli;

    fn warnings(line: &str) -> Result<Vec<String>, String> {
        let mut definition = Cli::command();
        let matches = definition.try_get_matches_from_mut(line.split(' ')).map_err(|error| error.to_string())?;
        Ok(of_arguments(&definition, &matches))
    }

    #[test]
    fn an_ambiguous_unit_causes_a_warning_that_names_the_option() {
        for (line, warning) in [
            ("quorate sync add h --to http://h --data a/ --hold 30m", "--hold: '30m' is read as a size of 30 MB"),
            ("quorate sync add s --from http://h:1 --data a/ --verify 5M", "--verify: '5M' is read as 5months"),
            ("quorate audit search --since 5M", "--since: '5M' is read as 5months"),
            ("quorate serve --history 30m", "--history: '30m' is read as 30 minutes"),
            ("quorate serve --catchup-limit 100Mb/s", "--catchup-limit: '100Mb/s' is read as bytes"),
        ] {
            let warnings = warnings(line).unwrap();
            assert!(warnings.len() == 1 && warnings[0].starts_with(warning), "{line}: {warnings:?}");
        }
        for clear in ["quorate lease grant 1H", "quorate serve --history 10G --timeout 1m"] {
            assert_eq!(warnings(clear), Ok(Vec::new()), "{clear}");
        }
        let period = warnings("quorate sync add s --from http://h:1 --data a/ --period 5M").unwrap_err();
        assert!(period.contains("'5M' is in months"), "{period}");
    }

    #[test]
    fn every_time_flag_takes_a_pasted_time_without_a_warning() {
        for line in [
            "quorate restore plan --from s3://b --to-time",
            "quorate node recover --to-time",
            "quorate undo k --to-time",
            "quorate changes --since",
            "quorate changes --until",
            "quorate audit search --since",
        ] {
            for time in [
                "2027-01-08 14:05:09.120 UTC",
                "2027-01-08 14:05:09.120441+00",
                "2027-01-08T14:05:09+0000",
                "2027-01-08T15:05:09+01:00",
            ] {
                let mut definition = Cli::command();
                let matches = definition.try_get_matches_from_mut(line.split(' ').chain([time])).unwrap();
                assert_eq!(of_arguments(&definition, &matches), Vec::<String>::new(), "{line} {time}");
            }
        }
    }

    #[test]
    fn every_setting_takes_the_same_kind_of_unit_in_the_configuration_file_as_its_flag() {
        let cli = Cli::command();
        for argument in cli.find_subcommand("serve").unwrap().get_arguments() {
            let expected = match argument.get_value_names().map(|names| names[0].as_str()) {
                Some("DURATION" | "DURATION|off") => Some(Quantity::Duration),
                Some("SIZE") => Some(Quantity::Size),
                Some("SIZE/s") => Some(Quantity::Rate),
                Some("AGE|SIZE|COUNT|all") => Some(Quantity::Retention),
                _ => None,
            };
            assert_eq!(Quantity::of_setting(argument.get_id().as_str()), expected, "{argument:?}");
        }
    }
}
