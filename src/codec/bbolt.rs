//! Writes the pages of a bbolt database, which is etcd's file format (see `internal/common` in bbolt).
//!
//! Trees are built from sorted keys, leaves first, so memory holds one unfinished node for each level. There is no
//! freelist, as in etcd's own files: bbolt takes every page that no tree refers to as free.

/// The start of a meta page, after the page header, and the version of the format.
pub(crate) const MAGIC: u32 = 0xED0C_DAED;
pub(crate) const VERSION: u32 = 2;

/// The page header: id, flags, count, overflow.
pub(crate) const PAGE_HEADER: usize = 16;

/// An element of a page.
pub(crate) const ELEMENT: usize = 16;

/// The flags of pages, and of an element that is a bucket.
pub(crate) const BRANCH: u16 = 1;
pub(crate) const LEAF: u16 = 2;
const META: u16 = 4;
pub(crate) const IS_BUCKET: u32 = 1;

/// The part of a meta page that its checksum covers. The checksum follows it.
pub(crate) const META_BYTES: usize = 56;

/// The page size of the files that are written here.
pub(crate) const PAGE_BYTES: usize = 4096;

/// Leaves span several pages, or values of a few KiB would leave half of the file unused.
const LEAF_BYTES: usize = 4 * PAGE_BYTES;

/// The children of a branch. With revisions as keys, they fit in one page.
const FANOUT: usize = 100;

/// bbolt panics when it rebalances the only child of a branch.
const CHILDREN_MIN: usize = 2;

const META_PAGES: u64 = 2;
const NO_FREELIST: u64 = u64::MAX;

/// Whether `bytes` begin like a bbolt database.
pub(crate) fn is_database(bytes: &[u8]) -> bool {
    bytes.get(PAGE_HEADER..).is_some_and(|meta| meta.starts_with(&MAGIC.to_le_bytes()))
}

/// The checksum of meta pages: FNV-1a of 64 bits.
pub(crate) fn checksum(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xCBF2_9CE4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01B3))
}

fn page_header(id: u64, flags: u16, count: usize, overflow: usize) -> Vec<u8> {
    [&id.to_le_bytes()[..], &flags.to_le_bytes(), &(count as u16).to_le_bytes(), &(overflow as u32).to_le_bytes()]
        .concat()
}

/// The two meta pages of a database of `bytes`. `note` follows the first checksum, where the next commit erases it.
pub(crate) fn meta_pages(root: u64, bytes: u64, note: &[u8]) -> Vec<u8> {
    let mut pages = Vec::new();
    for (id, note) in [(0, note), (1, &[])] {
        let mut meta = [MAGIC, VERSION, PAGE_BYTES as u32, 0].map(u32::to_le_bytes).concat();
        // The last field is the transaction id. A commit writes the page with the parity of its id.
        meta.extend([root, 0, NO_FREELIST, bytes / PAGE_BYTES as u64, id].map(u64::to_le_bytes).concat());
        pages.extend([&page_header(id, META, 0, 0)[..], &meta, &checksum(&meta).to_le_bytes(), note].concat());
        pages.resize(pages.len().next_multiple_of(PAGE_BYTES), 0);
    }
    pages
}

/// Writes the pages after the meta pages, one tree at a time.
#[derive(Default)]
pub(crate) struct PageWriter {
    /// The finished pages that the owner has not taken yet.
    pub(crate) out: Vec<u8>,
    pages: u64,
    /// The flags, key and value of each element of the unfinished leaf, and their size.
    leaf: Vec<(u32, Vec<u8>, Vec<u8>)>,
    leaf_bytes: usize,
    /// For each level, the first key and the page of the nodes that have no parent yet.
    levels: Vec<Vec<(Vec<u8>, u64)>>,
}

impl PageWriter {
    /// The length of the file so far, with its meta pages.
    pub(crate) fn file_bytes(&self) -> u64 {
        (META_PAGES + self.pages) * PAGE_BYTES as u64
    }

    /// Adds a key, which must be above the earlier ones of this tree.
    pub(crate) fn put(&mut self, key: Vec<u8>, value: Vec<u8>) {
        self.add_element(0, key, value);
    }

    /// Like [`Self::put`], for a bucket whose tree has this root.
    pub(crate) fn put_bucket(&mut self, name: &str, root: u64) {
        self.add_element(IS_BUCKET, name.into(), [root, 0].map(u64::to_le_bytes).concat());
    }

    /// Completes the tree, and returns its root page.
    pub(crate) fn end_tree(&mut self) -> u64 {
        self.end_leaf();
        let mut level = 0;
        while self.levels[level].len() > 1 {
            self.end_branch(level, self.levels[level].len());
            level += 1;
        }
        std::mem::take(&mut self.levels)[level][0].1
    }

    /// Adds free pages until the file has this length.
    pub(crate) fn extend_to(&mut self, file_bytes: u64) {
        let added = file_bytes - self.file_bytes();
        self.out.resize(self.out.len() + added as usize, 0);
        self.pages += added / PAGE_BYTES as u64;
    }

    fn add_element(&mut self, flags: u32, key: Vec<u8>, value: Vec<u8>) {
        let bytes = ELEMENT + key.len() + value.len();
        if !self.leaf.is_empty() && PAGE_HEADER + self.leaf_bytes + bytes > LEAF_BYTES {
            self.end_leaf();
        }
        self.leaf_bytes += bytes;
        self.leaf.push((flags, key, value));
    }

    fn end_leaf(&mut self) {
        let leaf = std::mem::take(&mut self.leaf);
        let mut elements = Vec::new();
        let mut data = Vec::with_capacity(std::mem::take(&mut self.leaf_bytes));
        for (at, (flags, key, value)) in leaf.iter().enumerate() {
            let offset = (leaf.len() - at) * ELEMENT + data.len();
            let fields = [*flags, offset as u32, key.len() as u32, value.len() as u32];
            elements.extend_from_slice(fields.map(u32::to_le_bytes).as_flattened());
            data.extend_from_slice(key);
            data.extend_from_slice(value);
        }
        let page = self.write_node(LEAF, &elements, &data);
        self.add_child(0, leaf.into_iter().next().unwrap_or_default().1, page);
    }

    /// Writes the parent of the first `count` nodes of a level.
    fn end_branch(&mut self, level: usize, count: usize) {
        let mut children: Vec<_> = self.levels[level].drain(..count).collect();
        let mut elements = Vec::new();
        let mut data = Vec::new();
        for (at, (key, page)) in children.iter().enumerate() {
            let offset = (count - at) * ELEMENT + data.len();
            elements.extend([offset as u32, key.len() as u32].map(u32::to_le_bytes).concat());
            elements.extend(page.to_le_bytes());
            data.extend_from_slice(key);
        }
        let page = self.write_node(BRANCH, &elements, &data);
        self.add_child(level + 1, children.swap_remove(0).0, page);
    }

    fn add_child(&mut self, level: usize, first_key: Vec<u8>, page: u64) {
        if self.levels.len() == level {
            self.levels.push(Vec::new());
        }
        self.levels[level].push((first_key, page));
        if self.levels[level].len() == FANOUT + CHILDREN_MIN {
            self.end_branch(level, FANOUT);
        }
    }

    fn write_node(&mut self, flags: u16, elements: &[u8], data: &[u8]) -> u64 {
        let id = META_PAGES + self.pages;
        let pages = (PAGE_HEADER + elements.len() + data.len()).div_ceil(PAGE_BYTES);
        let end = self.out.len() + pages * PAGE_BYTES;
        self.out.extend(page_header(id, flags, elements.len() / ELEMENT, pages - 1));
        self.out.extend_from_slice(elements);
        self.out.extend_from_slice(data);
        self.out.resize(end, 0);
        self.pages += pages as u64;
        id
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The keys below a page, and the height of its tree.
    fn walk(pages: &[u8], id: u64) -> (Vec<&[u8]>, usize) {
        let page = &pages[(id - META_PAGES) as usize * PAGE_BYTES..];
        let word = |at: usize| u32::from_le_bytes(page[at..at + 4].try_into().unwrap()) as usize;
        let elements = (0..word(8) >> 16).map(|at| PAGE_HEADER + at * ELEMENT);
        if word(8) as u16 == LEAF {
            return (elements.map(|at| &page[at + word(at + 4)..][..word(at + 8)]).collect(), 1);
        }
        assert!(elements.len() >= 2);
        let mut keys = Vec::new();
        let mut height = None;
        for at in elements {
            let (below, child_height) = walk(pages, word(at + 8) as u64);
            assert_eq!(below[0], &page[at + word(at)..][..word(at + 4)]);
            assert_eq!(*height.get_or_insert(child_height), child_height);
            keys.extend(below);
        }
        (keys, height.unwrap() + 1)
    }

    #[test]
    fn trees_are_balanced_and_no_branch_has_one_child() {
        let mut writer = PageWriter::default();
        for (leaves, height) in [(0, 1), (1, 1), (2, 2), (101, 2), (102, 3), (201, 3), (202, 3), (10_102_u32, 4)] {
            let keys: Vec<_> = (0..leaves).map(u32::to_be_bytes).collect();
            keys.iter().for_each(|key| writer.put(key.to_vec(), vec![0; LEAF_BYTES * 3 / 4 - 64]));
            let root = writer.end_tree();
            assert_eq!(walk(&writer.out, root), (keys.iter().map(|key| &key[..]).collect(), height));
        }
    }
}
