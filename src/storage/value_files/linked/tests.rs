//! Tests of linked value files, on a chunk that the test writes as the log would.

use std::io::Write as _;
use std::sync::atomic::Ordering;

use super::*;
use crate::storage::Values;

/// Enough values of the least length to be worth a link.
const MANY: usize = LINK_BYTES_MIN as usize / LINKED_BYTES_MIN;

struct Scene {
    dir: tempfile::TempDir,
    files: ValueFiles,
    chunk: LogChunk,
    /// With their offsets; the owner of each is its index.
    values: Vec<(Vec<u8>, u64)>,
}

impl Scene {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let chunk = LogChunk { path: dir.path().join("chunk"), start: 1_000, synced: Default::default() };
        fs::write(&chunk.path, [1; 38]).unwrap();
        Self { files: ValueFiles::open(dir.path()).unwrap(), dir, chunk, values: Vec::new() }
    }

    /// Logs and syncs values, each behind so many other bytes.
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

    fn names(&self) -> usize {
        fs::read_dir(&self.files.directory).map_or(0, Iterator::count)
    }
}

#[test]
fn values_stay_in_a_chunk_that_grows_and_is_purged_and_are_read_listed_and_removed_there() {
    let scene = Scene::new().log(MANY, 0, LINKED_BYTES_MIN);
    let mut all = scene.link(0);
    let mut scene = scene.log(3, 5, 2_049).log(2, 7_000, 70_000);
    all.extend(scene.link(MANY));
    scene.files = ValueFiles::open(scene.dir.path()).unwrap();
    assert_eq!(scene.link(0), [], "a chunk is linked once");
    let linked = |is_shared| BTreeMap::from([(1, LinkedFile { bytes: all[MANY + 4].end(), is_shared })]);
    assert_eq!(scene.files.linked().unwrap(), linked(true));
    fs::remove_file(&scene.chunk.path).unwrap();
    assert_eq!(scene.files.linked().unwrap(), linked(false));
    let mut from = 0;
    for (number, (at, (value, _))) in (0..).zip(all.iter().zip(&scene.values)) {
        assert!(scene.files.read(&[number; 12], *at).unwrap().unwrap() == *value);
        assert!(matches!(scene.files.read(&[number + 1; 12], *at), Err(Error::Damaged(_))));
        assert_eq!(scene.files.list(1, from, 1).unwrap(), [([number; 12], *at)]);
        from = at.end();
    }
    assert_eq!((scene.files.list(1, from, 9).unwrap(), scene.files.files().unwrap()), (vec![], [(1, from)].into()));
    scene.files.remove(1).unwrap();
    assert_eq!((scene.files.read(&[0; 12], all[0]).unwrap(), scene.names()), (None, 0));
}

#[test]
fn the_bytes_of_heads_stay_as_they_are() {
    let scene = Scene::new().log(MANY, 0, 5_000);
    assert_eq!(scene.link(0)[1], Location { file: 1, offset: 5_014, len: 5_000 });
    let heads = fs::read(scene.dir.path().join("values/1.heads")).unwrap();
    assert_eq!((&heads[..5], &heads[5..32], &heads[64..96]), (&b"QHED\x01"[..], &[0; 27][..], &[0; 32][..]));
    let told = [&b"\x88\x13\0\0"[..], &[1; 12], &crc32c::crc32c(&scene.values[1].0).to_le_bytes()].concat();
    assert_eq!(heads[96..128], [&told[..], &crc32c::crc32c(&told).to_le_bytes(), b"\xAE\x13\0\0\0\0\0\0"].concat());
}

#[test]
fn what_the_log_has_not_synced_and_what_has_an_owner_is_not_taken() {
    let scene = Scene::new().log(MANY + 1, 10, LINKED_BYTES_MIN);
    scene.chunk.synced.fetch_sub(1, Ordering::Release);
    assert_eq!(scene.link(0).len(), MANY);
    scene.chunk.synced.fetch_add(1, Ordering::Release);
    assert_eq!([MANY - 1, MANY, MANY].map(|from| scene.link(from).len()), [0, 1, 0]);
}

#[test]
fn no_chunk_is_held_for_few_short_or_scattered_values_and_one_that_is_gone_is_no_failure() {
    let gone = Scene::new().log(MANY, 0, 4_000);
    fs::remove_file(&gone.chunk.path).unwrap();
    let cases = [(MANY - 1, 0, LINKED_BYTES_MIN), (2 * MANY, 0, LINKED_BYTES_MIN - 1), (MANY, 2_100, 4_000)];
    for scene in cases.map(|(count, between, len)| Scene::new().log(count, between, len)).into_iter().chain([gone]) {
        assert_eq!((scene.link(0), scene.names()), (vec![], 0));
    }
}

#[test]
fn a_file_that_is_cleared_out_or_removed_takes_no_more_and_the_log_keeps_its_chunk() {
    let ends: [fn(&ValueFiles); 2] = [|files| drop(files.list(1, 0, 1).unwrap()), |files| files.remove(1).unwrap()];
    for end in ends {
        let scene = Scene::new().log(MANY, 0, 4_000);
        let logged = fs::read(&scene.chunk.path).unwrap();
        assert_eq!(scene.link(0).len(), MANY);
        end(&scene.files);
        assert!(fs::read(&scene.chunk.path).unwrap() == logged);
        assert_eq!(scene.log(1, 0, 4_000).link(MANY), []);
    }
}

#[test]
fn a_chunk_or_heads_that_have_changed_or_are_cut_and_heads_that_are_gone_are_damage() {
    let damages: [fn(&File, &Path); 5] = [
        |chunk, _| chunk.write_all_at(b"rot", 100).unwrap(),
        |chunk, _| chunk.set_len(4_000).unwrap(),
        |_, heads| fs::write(heads, [7; 999]).unwrap(),
        |_, heads| fs::write(heads, PREAMBLE).unwrap(),
        |_, heads| fs::remove_file(heads).unwrap(),
    ];
    for damage in damages {
        let scene = Scene::new().log(MANY, 0, 4_000);
        let first = scene.link(0)[0];
        damage(&File::options().write(true).open(&scene.chunk.path).unwrap(), &heads_of(&scene.files.path(1)));
        assert!(matches!(scene.files.read(&[0; 12], first), Err(Error::Damaged(_))));
    }
}

#[test]
fn heads_that_a_crash_has_left_are_not_taken_for_those_of_the_next_file() {
    let scene = Scene::new().log(MANY, 0, 4_000);
    scene.link(0);
    fs::remove_file(scene.files.path(1)).unwrap();
    let files = ValueFiles::open(scene.dir.path()).unwrap();
    let at = files.append(&[([5; 12], "value".into())]).unwrap()[0];
    assert_eq!((at.file, files.read(&[5; 12], at).unwrap()), (1, Some("value".into())));
}
