//! Tests of linked value files, on a chunk that the test writes as the log would.

use std::io::Write as _;
use std::sync::atomic::Ordering;

use super::*;
use crate::storage::Values;

/// The number of minimum-length values that make a chunk worth linking.
const MANY: usize = LINK_BYTES_MIN as usize / LINKED_BYTES_MIN;

struct Fixture {
    dir: tempfile::TempDir,
    files: ValueFiles,
    chunk: LogChunk,
    /// The logged values with their offsets. Each value's owner is its index.
    values: Vec<(Vec<u8>, u64)>,
}

impl Fixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let chunk = LogChunk { path: dir.path().join("chunk"), start: 1_000, synced: Default::default() };
        fs::write(&chunk.path, [1; 38]).unwrap();
        Self { files: ValueFiles::open(dir.path()).unwrap(), dir, chunk, values: Vec::new() }
    }

    /// Appends and syncs `count` values, each preceded by `between` other bytes.
    fn log(mut self, count: usize, between: usize, len: usize) -> Self {
        let mut file = File::options().append(true).open(&self.chunk.path).unwrap();
        for number in self.values.len()..self.values.len() + count {
            let value: Vec<u8> = (0..len).map(|at| (at * 31 + at / 256 + number * 7) as u8).collect();
            file.write_all(&[&vec![9; between][..], &value].concat()).unwrap();
            let end = file.metadata().unwrap().len();
            self.values.push((value, end - len as u64));
            self.chunk.synced.store(self.chunk.start + end, Ordering::Release);
        }
        self
    }

    fn link(&self, from: usize) -> Vec<Location> {
        let values = (0..).zip(&self.values).skip(from);
        let logged =
            values.map(|(number, (value, offset))| LoggedValue { owner: [number; 12], value, offset: *offset });
        self.files.link(&self.chunk, &logged.collect::<Vec<_>>()).unwrap()
    }

    fn file_count(&self) -> usize {
        fs::read_dir(&self.files.directory).map_or(0, Iterator::count)
    }
}

#[test]
fn linked_values_can_be_read_listed_and_removed_after_the_chunk_grows_and_is_purged() {
    let fixture = Fixture::new().log(MANY, 0, LINKED_BYTES_MIN);
    let mut all = fixture.link(0);
    let mut fixture = fixture.log(3, 5, 2_049).log(2, 7_000, 70_000);
    all.extend(fixture.link(MANY));
    fixture.files = ValueFiles::open(fixture.dir.path()).unwrap();
    assert_eq!(fixture.link(0), [], "a chunk is linked once");
    let linked = |is_shared| BTreeMap::from([(1, LinkedFile { bytes: all[MANY + 4].end(), is_shared })]);
    assert_eq!(fixture.files.linked().unwrap(), linked(true));
    fs::remove_file(&fixture.chunk.path).unwrap();
    assert_eq!(fixture.files.linked().unwrap(), linked(false));
    let mut from = 0;
    for (number, (at, (value, _))) in (0..).zip(all.iter().zip(&fixture.values)) {
        assert!(fixture.files.read(&[number; 12], *at).unwrap().unwrap() == *value);
        assert!(matches!(fixture.files.read(&[number + 1; 12], *at), Err(Error::Damaged(_))));
        assert_eq!(fixture.files.list(1, from, 1).unwrap(), [([number; 12], *at)]);
        from = at.end();
    }
    assert_eq!((fixture.files.list(1, from, 9).unwrap(), fixture.files.files().unwrap()), (vec![], [(1, from)].into()));
    fixture.files.remove(1).unwrap();
    assert_eq!((fixture.files.read(&[0; 12], all[0]).unwrap(), fixture.file_count()), (None, 0));
}

#[test]
fn the_format_of_the_heads_file_is_stable() {
    let fixture = Fixture::new().log(MANY, 0, 5_000);
    assert_eq!(fixture.link(0)[1], Location { file: 1, offset: 5_014, len: 5_000 });
    let heads = fs::read(fixture.dir.path().join("values/1.heads")).unwrap();
    assert_eq!((&heads[..5], &heads[5..32], &heads[64..96]), (&b"QHED\x01"[..], &[0; 27][..], &[0; 32][..]));
    let fields = [&b"\x88\x13\0\0"[..], &[1; 12], &crc32c::crc32c(&fixture.values[1].0).to_le_bytes()].concat();
    assert_eq!(heads[96..128], [&fields[..], &crc32c::crc32c(&fields).to_le_bytes(), b"\xAE\x13\0\0\0\0\0\0"].concat());
}

#[test]
fn unsynced_and_already_linked_values_are_not_linked() {
    let fixture = Fixture::new().log(MANY + 1, 10, LINKED_BYTES_MIN);
    fixture.chunk.synced.fetch_sub(1, Ordering::Release);
    assert_eq!(fixture.link(0).len(), MANY);
    fixture.chunk.synced.fetch_add(1, Ordering::Release);
    assert_eq!([MANY - 1, MANY, MANY].map(|from| fixture.link(from).len()), [0, 1, 0]);
}

#[test]
fn a_chunk_is_not_linked_if_it_is_missing_or_its_values_are_few_short_or_scattered() {
    let gone = Fixture::new().log(MANY, 0, 4_000);
    fs::remove_file(&gone.chunk.path).unwrap();
    let cases = [(MANY - 1, 0, LINKED_BYTES_MIN), (2 * MANY, 0, LINKED_BYTES_MIN - 1), (MANY, 2_100, 4_000)];
    for fixture in cases.map(|(count, between, len)| Fixture::new().log(count, between, len)).into_iter().chain([gone])
    {
        assert_eq!((fixture.link(0), fixture.file_count()), (vec![], 0));
    }
}

#[test]
fn listing_or_removing_a_linked_value_file_stops_further_linking_and_leaves_the_log_chunk_intact() {
    let ends: [fn(&ValueFiles); 2] = [|files| drop(files.list(1, 0, 1).unwrap()), |files| files.remove(1).unwrap()];
    for end in ends {
        let fixture = Fixture::new().log(MANY, 0, 4_000);
        let logged = fs::read(&fixture.chunk.path).unwrap();
        assert_eq!(fixture.link(0).len(), MANY);
        end(&fixture.files);
        assert!(fs::read(&fixture.chunk.path).unwrap() == logged);
        assert_eq!(fixture.log(1, 0, 4_000).link(MANY), []);
    }
}

#[test]
fn changed_or_truncated_files_and_missing_heads_are_corruption() {
    let corruptions: [fn(&File, &Path); 5] = [
        |chunk, _| chunk.write_all_at(b"rot", 100).unwrap(),
        |chunk, _| chunk.set_len(4_000).unwrap(),
        |_, heads| fs::write(heads, [7; 999]).unwrap(),
        |_, heads| fs::write(heads, PREAMBLE).unwrap(),
        |_, heads| fs::remove_file(heads).unwrap(),
    ];
    for corrupt in corruptions {
        let fixture = Fixture::new().log(MANY, 0, 4_000);
        let first = fixture.link(0)[0];
        corrupt(&File::options().write(true).open(&fixture.chunk.path).unwrap(), &heads_of(&fixture.files.path(1)));
        assert!(matches!(fixture.files.read(&[0; 12], first), Err(Error::Damaged(_))));
    }
}

#[test]
fn value_headers_orphaned_by_a_crash_are_not_used_for_the_next_value_file() {
    let fixture = Fixture::new().log(MANY, 0, 4_000);
    fixture.link(0);
    fs::remove_file(fixture.files.path(1)).unwrap();
    let files = ValueFiles::open(fixture.dir.path()).unwrap();
    let at = files.append(&[([5; 12], "value".into())]).unwrap()[0];
    assert_eq!((at.file, files.read(&[5; 12], at).unwrap()), (1, Some("value".into())));
}

#[test]
fn a_snapshots_link_is_not_mistaken_for_the_logs_and_outlives_the_stores_file() {
    let fixture = Fixture::new().log(4 * MANY, 70, 3_000);
    let folder = tempfile::tempdir().unwrap();
    let mut all = fixture.link(0);
    fixture.files.share(1, folder.path()).unwrap();
    let mut shared = super::super::SharedValues::new(folder.path().to_owned());
    shared.read(&[0; 12], all[0]).unwrap();
    let fixture = fixture.log(2, 5, 300_000).log(3, 5, 2_048);
    all.extend(fixture.link(4 * MANY));
    assert!(fixture.files.linked().unwrap()[&1].is_shared);
    fs::remove_file(&fixture.chunk.path).unwrap();
    assert!(!fixture.files.linked().unwrap()[&1].is_shared);
    fixture.files.remove(1).unwrap();
    for number in (0..all.len()).chain((0..all.len()).rev()) {
        assert!(shared.read(&[number as u8; 12], all[number]).unwrap() == fixture.values[number].0);
    }
}
