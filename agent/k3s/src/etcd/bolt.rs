//! Reads and writes etcd's database file (bbolt), page by page. Nothing is mapped into memory, and every number is
//! checked, because the file may be damaged.
//!
//! ```text
//! page: id u64, flags u16, count u16, overflow u32, then its elements; two pages of metadata come first
//! metadata: magic u32, version u32, page size u32, flags u32, root page u64, its sequence u64, freelist page u64,
//!     number of pages u64, transaction u64, checksum u64
//! leaf element: flags u32, offset u32, key length u32, value length u32
//! branch element: offset u32, key length u32, page u64
//! bucket: a leaf element whose value is its root page u64 and a sequence u64;
//!     root 0 means that its only page follows
//! ```

use std::fs::File;
use std::io::{BufWriter, Write};
use std::os::unix::fs::FileExt;

/// The limit for a page's overflow (the following pages into which it extends). It is far above etcd's 1.5 MiB
/// requests.
const MAX_PAGE_BYTES: u64 = 64 << 20;
/// More levels than any database has.
const MAX_DEPTH: usize = 32;
/// The page size of a database that `Writer` writes.
const PAGE_BYTES: usize = 4096;
const HEADER_BYTES: usize = 16;
const ELEMENT_BYTES: usize = 16;
/// This and the next three are the page types, in a page's `flags`.
const BRANCH: u16 = 0x01;
const LEAF: u16 = 0x02;
const META: u16 = 0x04;
const FREELIST: u16 = 0x10;
/// The flag of a leaf element whose value is a bucket.
const BUCKET: u32 = 0x01;
const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;
/// The length of the metadata without its checksum.
const META_BODY_BYTES: usize = 56;
const META_SIZE: usize = META_BODY_BYTES + 8;

/// Why a database cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum BoltError {
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// The file is damaged, or is not a database.
    #[error("the database is damaged: {0}")]
    Damaged(&'static str),
}

pub type EntryVisitor<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> Result<(), BoltError>;

fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_le_bytes(bytes.get(at..at + 2)?.try_into().ok()?))
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(bytes.get(at..at + 4)?.try_into().ok()?))
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(bytes.get(at..at + 8)?.try_into().ok()?))
}

/// FNV-1a, 64 bits.
fn checksum(bytes: &[u8]) -> u64 {
    bytes
        .iter()
        .fold(0xcbf2_9ce4_8422_2325, |sum, byte| (sum ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3))
}

/// One page with its overflow.
struct Page(Vec<u8>);

enum Element<'a> {
    Leaf(LeafElement<'a>),
    /// The number of a child page.
    Branch(u64),
}

struct LeafElement<'a> {
    is_bucket: bool,
    key: &'a [u8],
    value: &'a [u8],
}

impl Page {
    /// The number of elements: the header's `count`, at offset 10. Its `flags` are at 8, and `overflow` at 12.
    fn count(&self) -> usize {
        u16_at(&self.0, 10).map_or(0, usize::from)
    }

    fn element(&self, index: usize) -> Result<Element<'_>, BoltError> {
        let read = || {
            let at = HEADER_BYTES + index * ELEMENT_BYTES;
            let slice = |offset: usize, length: usize| self.0.get(at + offset..)?.get(..length);
            match u16_at(&self.0, 8)? {
                LEAF => {
                    let field_at = |place| u32_at(&self.0, at + place).map(|number| number as usize);
                    let (offset, key_length, value_length) = (field_at(4)?, field_at(8)?, field_at(12)?);
                    Some(Element::Leaf(LeafElement {
                        is_bucket: u32_at(&self.0, at)? & BUCKET != 0,
                        key: slice(offset, key_length)?,
                        value: slice(offset.checked_add(key_length)?, value_length)?,
                    }))
                }
                BRANCH => Some(Element::Branch(u64_at(&self.0, at + 8)?)),
                _ => None,
            }
        };
        read().ok_or(BoltError::Damaged("an element lies outside of its page"))
    }
}

/// A bucket, with the root of its tree.
pub struct BoltBucket {
    pub name: Vec<u8>,
    sequence: u64,
    root: Root,
}

impl BoltBucket {
    /// A bucket for [`Writer::bucket`] that no database has yet.
    pub fn new(name: &str) -> Self {
        Self { name: name.as_bytes().to_vec(), sequence: 0, root: Root::Page(0) }
    }
}

enum Root {
    Page(u64),
    Inline(Vec<u8>),
}

impl Root {
    /// Reads the value of a bucket's element.
    fn of(value: &[u8]) -> Result<Self, BoltError> {
        let (Some(root_page), Some(inline_page)) = (u64_at(value, 0), value.get(16..)) else {
            return Err(BoltError::Damaged("a bucket has no root"));
        };
        Ok(if root_page == 0 { Self::Inline(inline_page.to_vec()) } else { Self::Page(root_page) })
    }
}

/// The content of a metadata page. `transaction` comes first, so that the greater of two is the newer.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Meta {
    transaction: u64,
    page_size: u64,
    root: u64,
}

impl Meta {
    /// `None` unless an intact metadata page begins at offset `at`, within the first `length` bytes of the file.
    fn read(file: &File, length: u64, at: u64) -> Option<Self> {
        let mut bytes = [0_u8; HEADER_BYTES + META_SIZE];
        if at + bytes.len() as u64 > length {
            return None;
        }
        file.read_exact_at(&mut bytes, at).ok()?;
        let meta = &bytes[HEADER_BYTES..];
        let is_intact = u32_at(meta, 0)? == MAGIC
            && u32_at(meta, 4)? == VERSION
            && u64_at(meta, META_BODY_BYTES)? == checksum(&meta[..META_BODY_BYTES]);
        if !is_intact {
            return None;
        }
        Some(Self {
            transaction: u64_at(meta, 48)?,
            page_size: u32_at(meta, 8)?.into(),
            root: u64_at(meta, 16)?,
        })
    }
}

pub struct Bolt {
    file: File,
    length: u64,
    page_size: u64,
    root: u64,
    transaction: u64,
}

impl Bolt {
    /// Opens the database in the first `length` bytes of a file.
    pub fn open(file: File, length: u64) -> Result<Self, BoltError> {
        let first_meta = Meta::read(&file, length, 0);
        // The second metadata page starts one page in. The first may be damaged, so try every page size.
        let second_metas = (9..=16).map(|power| 1_u64 << power).filter_map(|page_size| {
            Meta::read(&file, length, page_size).filter(|meta| meta.page_size == page_size)
        });
        let newest = second_metas.chain(first_meta).max();
        let Meta { transaction, page_size, root } =
            newest.ok_or(BoltError::Damaged("its metadata is not whole"))?;
        if !page_size.is_power_of_two() || !(512..=65_536).contains(&page_size) {
            return Err(BoltError::Damaged("its pages have no size that pages have"));
        }
        Ok(Self { file, length, page_size, root, transaction })
    }

    /// The number of the last commit.
    pub fn transaction(&self) -> u64 {
        self.transaction
    }

    /// Reads every page of every bucket, however deeply nested.
    pub fn check(&self) -> Result<(), BoltError> {
        let mut visited_roots = std::collections::BTreeSet::new();
        let mut pending = vec![Root::Page(self.root)];
        while let Some(root) = pending.pop() {
            if let Root::Page(id) = root
                && !visited_roots.insert(id)
            {
                return Err(BoltError::Damaged("its pages lead in a circle"));
            }
            self.walk(self.root_page(&root)?, &mut |LeafElement { is_bucket, value, .. }| {
                if is_bucket {
                    pending.push(Root::of(value)?);
                }
                Ok(())
            })?;
        }
        Ok(())
    }

    fn root_page(&self, root: &Root) -> Result<Page, BoltError> {
        match root {
            Root::Page(id) => self.page(*id),
            Root::Inline(bytes) => Ok(Page(bytes.clone())),
        }
    }

    fn page(&self, id: u64) -> Result<Page, BoltError> {
        let outside = BoltError::Damaged("a page lies outside of the file");
        let Some(at) =
            id.checked_mul(self.page_size).filter(|at| at.saturating_add(self.page_size) <= self.length)
        else {
            return Err(outside);
        };
        let mut bytes = vec![0_u8; self.page_size as usize];
        self.file.read_exact_at(&mut bytes, at)?;
        // A page of zeros would otherwise pass as an empty one.
        if u64_at(&bytes, 0) != Some(id) || !matches!(u16_at(&bytes, 8), Some(BRANCH | LEAF)) {
            return Err(BoltError::Damaged("a page was overwritten"));
        }
        let overflow_bytes = u64::from(u32_at(&bytes, 12).unwrap_or_default()) * self.page_size;
        if overflow_bytes > 0 {
            if overflow_bytes > MAX_PAGE_BYTES || at + self.page_size + overflow_bytes > self.length {
                return Err(outside);
            }
            bytes.resize((self.page_size + overflow_bytes) as usize, 0);
            self.file.read_exact_at(&mut bytes[self.page_size as usize..], at + self.page_size)?;
        }
        Ok(Page(bytes))
    }

    /// The buckets, in the order of their names.
    pub fn buckets(&self) -> Result<Vec<BoltBucket>, BoltError> {
        let mut found = Vec::new();
        self.walk(self.page(self.root)?, &mut |LeafElement { is_bucket, key, value }| {
            if !is_bucket {
                return Ok(());
            }
            let root = Root::of(value)?;
            let sequence = u64_at(value, 8).unwrap_or_default();
            found.push(BoltBucket { name: key.to_vec(), sequence, root });
            Ok(())
        })?;
        Ok(found)
    }

    /// Calls a function for every key of a bucket with its value, in order.
    pub fn for_each_entry(&self, bucket: &BoltBucket, visit: EntryVisitor<'_>) -> Result<(), BoltError> {
        self.walk(self.root_page(&bucket.root)?, &mut |element| visit(element.key, element.value))
    }

    /// The greatest key of a bucket. This reads only one page of each level.
    pub fn last_key(&self, bucket: &BoltBucket) -> Result<Option<Vec<u8>>, BoltError> {
        let mut page = self.root_page(&bucket.root)?;
        for _ in 0..MAX_DEPTH {
            let Some(last) = page.count().checked_sub(1) else { return Ok(None) };
            page = match page.element(last)? {
                Element::Leaf(element) => return Ok(Some(element.key.to_vec())),
                Element::Branch(id) => self.page(id)?,
            };
        }
        Err(BoltError::Damaged("its pages lead in a circle"))
    }

    /// Visits a tree's leaf elements in order, depth first. `path` holds each open page and its next element's
    /// index.
    fn walk(&self, root: Page, visit: &mut LeafVisitor<'_>) -> Result<(), BoltError> {
        let mut path = vec![(root, 0)];
        let mut visited_pages = 0;
        let mut previous_key: Option<Vec<u8>> = None;
        while let Some((page, next)) = path.last_mut() {
            if *next >= page.count() {
                path.pop();
                continue;
            }
            let index = *next;
            *next += 1;
            match page.element(index)? {
                Element::Leaf(element) => {
                    if previous_key.as_deref().is_some_and(|previous| previous >= element.key) {
                        return Err(BoltError::Damaged("its keys are out of order"));
                    }
                    // Reuse the buffer, to save one allocation for each key.
                    let previous = previous_key.get_or_insert_default();
                    previous.clear();
                    previous.extend_from_slice(element.key);
                    visit(element)?;
                }
                Element::Branch(id) => {
                    visited_pages += 1;
                    // A tree with a cycle would have more pages than the file.
                    if path.len() >= MAX_DEPTH || visited_pages > self.length / self.page_size {
                        return Err(BoltError::Damaged("its pages lead in a circle"));
                    }
                    let below = self.page(id)?;
                    path.push((below, 0));
                }
            }
        }
        Ok(())
    }
}

type LeafVisitor<'a> = dyn FnMut(LeafElement<'_>) -> Result<(), BoltError> + 'a;

/// Writes a database from its beginning to its end: every key once, in order.
pub struct Writer {
    out: BufWriter<File>,
    /// The number of the next page.
    next: u64,
    /// The name and the value of each finished bucket.
    buckets: Vec<(Vec<u8>, Vec<u8>)>,
}

/// The bucket that is being written.
pub struct TreeWriter<'a> {
    writer: &'a mut Writer,
    name: Vec<u8>,
    sequence: u64,
    builder: TreeBuilder,
}

/// Fills the leaf pages of one tree, and then writes the branch pages above them.
#[derive(Default)]
struct TreeBuilder {
    /// The flags, key and value of each element of the page that is being filled.
    elements: Vec<(u32, Vec<u8>, Vec<u8>)>,
    bytes: usize,
    written_pages: Vec<WrittenPage>,
}

/// What a branch page records about one of its children.
struct WrittenPage {
    first_key: Vec<u8>,
    id: u64,
}

impl Writer {
    /// Starts a database in an empty file.
    pub fn new(file: File) -> Result<Self, BoltError> {
        let mut out = BufWriter::with_capacity(1 << 20, file);
        // Both pages of metadata are written last, when the root is known.
        out.write_all(&[0; 2 * PAGE_BYTES])?;
        Ok(Self { out, next: 2, buckets: Vec::new() })
    }

    /// Starts the next bucket, with the name and sequence of `like`. Buckets must come in the order of their names.
    pub fn bucket(&mut self, like: &BoltBucket) -> TreeWriter<'_> {
        TreeWriter {
            name: like.name.clone(),
            sequence: like.sequence,
            builder: TreeBuilder::default(),
            writer: self,
        }
    }

    /// Writes a page and returns its number.
    fn write_page(&mut self, flags: u16, count: usize, body: &[u8]) -> Result<u64, BoltError> {
        let pages = (HEADER_BYTES + body.len()).div_ceil(PAGE_BYTES);
        let count = u16::try_from(count).map_err(|_| BoltError::Damaged("a page has too many elements"))?;
        self.out.write_all(&self.next.to_le_bytes())?;
        self.out.write_all(&flags.to_le_bytes())?;
        self.out.write_all(&count.to_le_bytes())?;
        self.out.write_all(&((pages - 1) as u32).to_le_bytes())?;
        self.out.write_all(body)?;
        self.out.write_all(&vec![0; pages * PAGE_BYTES - HEADER_BYTES - body.len()])?;
        let id = self.next;
        self.next += pages as u64;
        Ok(id)
    }

    /// Writes the list of buckets, and returns the file and its length.
    pub fn finish(mut self) -> Result<(File, u64), BoltError> {
        let mut builder = TreeBuilder::default();
        for (name, value) in std::mem::take(&mut self.buckets) {
            builder.put(&mut self, BUCKET, &name, &value)?;
        }
        let root = builder.finish(&mut self)?;
        let free = self.write_page(FREELIST, /* count: */ 0, &[])?;
        let pages = self.next;
        let mut file = self.out.into_inner().map_err(|error| BoltError::Io(error.into_error()))?;
        for id in 0..2_u64 {
            let mut page = Vec::with_capacity(HEADER_BYTES + META_SIZE);
            page.extend(id.to_le_bytes());
            page.extend(META.to_le_bytes());
            page.extend([0; 6]);
            for number in [MAGIC, VERSION, PAGE_BYTES as u32, 0] {
                page.extend(number.to_le_bytes());
            }
            // Root, its sequence, the list of free pages, the end, the transaction.
            for number in [root, 0, free, pages, id] {
                page.extend(number.to_le_bytes());
            }
            page.extend(checksum(&page[HEADER_BYTES..]).to_le_bytes());
            file.write_all_at(&page, id * PAGE_BYTES as u64)?;
        }
        file.flush()?;
        Ok((file, pages * PAGE_BYTES as u64))
    }
}

impl TreeWriter<'_> {
    /// Writes a key with its value. Keys must come in order.
    pub fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), BoltError> {
        self.builder.put(self.writer, /* flags: */ 0, key, value)
    }

    pub fn finish(self) -> Result<(), BoltError> {
        let Self { writer, name, sequence, builder } = self;
        let is_empty = builder.elements.is_empty() && builder.written_pages.is_empty();
        let root = if is_empty { 0 } else { builder.finish(writer)? };
        let mut value = [root.to_le_bytes(), sequence.to_le_bytes()].concat();
        // An empty bucket is stored inline, as the header of a leaf page without elements.
        if is_empty {
            value.extend([0; 8]);
            value.extend(LEAF.to_le_bytes());
            value.extend([0; 6]);
        }
        writer.buckets.push((name, value));
        Ok(())
    }
}

impl TreeBuilder {
    fn put(&mut self, writer: &mut Writer, flags: u32, key: &[u8], value: &[u8]) -> Result<(), BoltError> {
        let bytes = ELEMENT_BYTES + key.len() + value.len();
        if !self.elements.is_empty() && HEADER_BYTES + self.bytes + bytes > PAGE_BYTES {
            self.flush(writer)?;
        }
        self.bytes += bytes;
        self.elements.push((flags, key.to_vec(), value.to_vec()));
        Ok(())
    }

    fn flush(&mut self, writer: &mut Writer) -> Result<(), BoltError> {
        let elements = std::mem::take(&mut self.elements);
        self.bytes = 0;
        let (mut body, mut data) = (Vec::new(), Vec::new());
        for (index, (flags, key, value)) in elements.iter().enumerate() {
            // The keys and values follow all elements, and an offset counts from its own element.
            let offset = (elements.len() - index) * ELEMENT_BYTES + data.len();
            for number in [*flags, offset as u32, key.len() as u32, value.len() as u32] {
                body.extend(number.to_le_bytes());
            }
            data.extend_from_slice(key);
            data.extend_from_slice(value);
        }
        body.extend(data);
        let id = writer.write_page(LEAF, elements.len(), &body)?;
        let first_key = elements.into_iter().next().map(|(_, key, _)| key).unwrap_or_default();
        self.written_pages.push(WrittenPage { first_key, id });
        Ok(())
    }

    /// Writes the remaining pages and their parents. Returns the number of the root.
    fn finish(mut self, writer: &mut Writer) -> Result<u64, BoltError> {
        if !self.elements.is_empty() || self.written_pages.is_empty() {
            self.flush(writer)?;
        }
        let mut level = self.written_pages;
        while level.len() > 1 {
            let mut parent_level = Vec::new();
            let mut rest = level.as_slice();
            while !rest.is_empty() {
                let (children, later) = rest.split_at(count_children_for_branch(rest));
                parent_level.push(write_branch(writer, children)?);
                rest = later;
            }
            level = parent_level;
        }
        Ok(level[0].id)
    }
}

/// How many of these pages, counted from the first, go into the next branch page.
fn count_children_for_branch(pages: &[WrittenPage]) -> usize {
    let mut bytes = HEADER_BYTES;
    for (count, page) in pages.iter().enumerate() {
        bytes += ELEMENT_BYTES + page.first_key.len();
        // Take two even if they overflow the page, because each level must be shorter than the one below it.
        if bytes > PAGE_BYTES && count >= 2 {
            return count;
        }
    }
    pages.len()
}

/// Writes the branch page above `children`, which must not be empty.
fn write_branch(writer: &mut Writer, children: &[WrittenPage]) -> Result<WrittenPage, BoltError> {
    let mut body = Vec::new();
    let mut keys = Vec::new();
    for (index, child) in children.iter().enumerate() {
        // The keys follow all elements, and an offset counts from its own element.
        let offset = (children.len() - index) * ELEMENT_BYTES + keys.len();
        body.extend((offset as u32).to_le_bytes());
        body.extend((child.first_key.len() as u32).to_le_bytes());
        body.extend(child.id.to_le_bytes());
        keys.extend_from_slice(&child.first_key);
    }
    body.extend(keys);
    let id = writer.write_page(BRANCH, children.len(), &body)?;
    Ok(WrittenPage { first_key: children[0].first_key.clone(), id })
}

#[cfg(any(test, feature = "testing"))]
pub mod testing {
    use super::*;

    /// A bucket with this name, as a template for the writer.
    pub fn named(name: &str) -> BoltBucket {
        BoltBucket { name: name.as_bytes().to_vec(), sequence: 7, root: Root::Page(0) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Pair = (Vec<u8>, Vec<u8>);

    fn buckets(named: &[(&str, &[Pair])]) -> Bolt {
        let file = tempfile::tempfile().unwrap();
        let mut writer = Writer::new(file).unwrap();
        for (name, pairs) in named {
            let mut tree = writer.bucket(&testing::named(name));
            for (key, value) in *pairs {
                tree.put(key, value).unwrap();
            }
            tree.finish().unwrap();
        }
        let (file, length) = writer.finish().unwrap();
        Bolt::open(file, length).unwrap()
    }

    #[test]
    fn what_is_written_is_read_again_in_order_whatever_its_size() {
        let pair = |number: u64, size: usize| (number.to_be_bytes().to_vec(), vec![number as u8; size]);
        let many: Vec<_> = (0..50_000).map(|number| pair(number, (number % 90) as usize)).collect();
        // One value that spans many pages, among small ones.
        let large = [pair(1, 3), pair(2, 1_500_000), pair(3, 0)];
        let bolt = buckets(&[("a-empty", &[]), ("b-many", &many), ("c-large", &large)]);
        let found = bolt.buckets().unwrap();
        assert_eq!(
            found.iter().map(|one| one.name.as_slice()).collect::<Vec<_>>(),
            [b"a-empty".as_slice(), b"b-many", b"c-large"]
        );
        for (bucket, wanted) in found.iter().zip([&[][..], &many, &large]) {
            assert_eq!(bucket.sequence, 7);
            let mut read = Vec::new();
            bolt.for_each_entry(bucket, &mut |key, value| {
                read.push((key.to_vec(), value.to_vec()));
                Ok(())
            })
            .unwrap();
            assert!(read == wanted, "{} of {}", read.len(), wanted.len());
        }
    }

    #[test]
    fn a_damaged_file_is_refused_and_never_read_for_ever() {
        let pairs: Vec<_> =
            (0..2_000_u64).map(|number| (number.to_be_bytes().to_vec(), vec![1; 50])).collect();
        let bolt = buckets(&[("key", &pairs)]);
        let mut whole = vec![0; bolt.length as usize];
        bolt.file.read_exact_at(&mut whole, 0).unwrap();
        let read = |bytes: &[u8]| -> Result<usize, BoltError> {
            let file = tempfile::tempfile().unwrap();
            file.write_all_at(bytes, 0).unwrap();
            let bolt = Bolt::open(file, bytes.len() as u64)?;
            let mut count = 0;
            for bucket in bolt.buckets()? {
                bolt.for_each_entry(&bucket, &mut |_, _| {
                    count += 1;
                    Ok(())
                })?;
            }
            Ok(count)
        };
        assert_eq!(read(&whole).unwrap(), 2_000);
        assert!(read(&whole[..whole.len() / 2]).is_err(), "half a file");
        assert!(read(b"").is_err() && read(&[0; 9_000]).is_err());
        // One page of metadata is enough.
        let mut half = whole.clone();
        half[20] ^= 1;
        assert_eq!(read(&half).unwrap(), 2_000);
        // Whichever byte of the structure is wrong, reading ends and does not panic.
        for at in (2 * PAGE_BYTES..whole.len()).step_by(97) {
            let mut damaged = whole.clone();
            damaged[at] ^= 0xff;
            let _ = read(&damaged);
        }
    }
}
