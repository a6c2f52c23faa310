//! Files import each other in one direction. Imports between a module and the modules inside it are not counted.

use std::collections::{BTreeMap, BTreeSet};

use crate::Source;
use crate::names::Names;

/// The cycles that remain, each as a folder and the files in it. This list only shrinks.
const KNOWN_CYCLES: &[&str] = &[
    "src/api/keys/ browse list",
    "src/backup/restore/ mismatches rebuild stage",
    "src/backup/restore/ plan point_in_time",
    "src/backup/store/ address bucket repository target",
    "src/client/ call credentials kv users",
    "src/listener/ accept connection/tracked http2",
    "src/migrate/cluster/ snapshot users",
    "src/raft/log_store/ codec flush journal metrics origins wal",
    "src/raft/replication/ network pipeline snapshot_transfer/sender",
    "src/state/ disk/compaction/progress mvcc/store",
    "src/state/snapshot/ draft reader writer",
    "src/storage/ engine sled spill value_files values",
    "src/sync/ runner source source_faults switchover",
    "src/transport/ pipe tcp",
];

type Imports<'a> = BTreeMap<&'a str, BTreeSet<&'a str>>;

fn imports(sources: &[Source]) -> Imports<'_> {
    let (names, mut imports) = (Names::new(sources), Imports::new());
    for source in sources.iter().filter(|source| source.is_library()) {
        let own = source.module_path();
        let paths = source.mentions.iter().filter(|mention| !mention.in_test && mention.segments.len() > 1);
        for used in paths.flat_map(|mention| names.resolve_mention(source, mention)) {
            let module = &used.path[..used.path.len() - usize::from(!used.is_module)];
            // An imported module counts through the items that are used from it.
            if !used.is_module && !module.starts_with(&own) && !own.starts_with(module) {
                imports.entry(&source.path).or_default().insert(names.0[module].file);
            }
        }
    }
    imports
}

fn reachable<'a>(imports: &Imports<'a>, start: &'a str) -> BTreeSet<&'a str> {
    let (mut reached, mut open) = (BTreeSet::new(), vec![start]);
    while let Some(file) = open.pop() {
        open.extend(imports.get(file).into_iter().flatten().filter(|next| reached.insert(**next)));
    }
    reached
}

/// The groups of files that all depend on each other, in the form of [`KNOWN_CYCLES`].
fn cycles(sources: &[Source]) -> Vec<String> {
    let imports = imports(sources);
    let reach: Imports<'_> = imports.keys().map(|file| (*file, reachable(&imports, file))).collect();
    let mut cycles = BTreeSet::new();
    for (file, reached) in reach.iter().filter(|(file, reached)| reached.contains(*file)) {
        let leads_back = |other: &&&str| reach.get(*other).is_some_and(|reached| reached.contains(file));
        let files: Vec<_> = reached.iter().filter(leads_back).map(|file| file.trim_end_matches(".rs")).collect();
        let mut folders = file.rmatch_indices('/').map(|(at, _)| &file[..=at]);
        let folder = folders.find(|folder| files.iter().all(|file| file.starts_with(folder))).unwrap();
        let files: Vec<_> = files.iter().map(|file| &file[folder.len()..]).collect();
        cycles.insert(format!("{folder} {}", files.join(" ")));
    }
    cycles.into_iter().collect()
}

#[test]
fn no_import_cycle_appears_or_grows() {
    let found = crate::with_sources(cycles);
    assert!(found == KNOWN_CYCLES, "cut a new cycle, or remove an old one from KNOWN_CYCLES. Found: {found:#?}");
}

#[test]
fn a_cycle_is_detected_through_a_re_export_but_not_through_a_parent_or_a_test() {
    let with = |last: &str| {
        cycles(&[
            Source::new("src/lib.rs", "mod node;"),
            Source::new("src/node/mod.rs", "mod a; mod b; mod c; pub use a::A as First; struct Node(c::C);"),
            Source::new("src/node/a.rs", "use super::b; struct A(b::B);"),
            Source::new("src/node/b.rs", "struct B(crate::node::c::C);"),
            Source::new("src/node/c.rs", &format!("struct C; {last}")),
        ])
    };
    assert_eq!(with("use super::{First, Node};"), ["src/node/ a b c"]);
    assert!(with("use super::Node; #[cfg(test)] use super::First;").is_empty());
}
