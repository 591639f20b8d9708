//! Write access to a collection in either encoding, and the rules for switching between them.
//!
//! A packed collection becomes a tree when it exceeds the thresholds in `packed.rs`. A tree is only
//! packed again once it is well below them, so that a queue that hovers around a threshold is not
//! converted on every push and pop. The encoding therefore depends on a key's history. It is part
//! of the replicated state, and checkpoints and rollbacks preserve it.

use crate::data::collection::{Collection, Kind, encode_score};
use crate::data::packed::{self, ITEM_BYTES_MAX, Packed};
use crate::data::page::Value;
use crate::data::tree::{Element, Tree};
use crate::data::view::View;
use crate::dialect::Dialect;
use crate::limits::budget::{CHANGE_WORK, PACK_WORK, PACKED_BYTES_PER_WORK};
use std::ops::Range;

/// Every change copies a packed collection, so after this many changes a bulk command switches to a
/// tree.
const COPIES_MAX: usize = 64;
/// The paths to this many members fit into the first-level cache.
const PREFETCHED_MAX: usize = 16;

enum State<'a> {
    /// A packed or absent collection that has not changed yet.
    Unchanged(Packed<'a>),
    /// A modified copy of the packed collection.
    Packed(Vec<u8>),
    /// A tree that was built from the packed collection.
    Unpacked(Collection),
    /// A tree in the table, which is changed in place.
    Stored(&'a mut Collection),
}

/// The result of [`Editor::run`].
pub(crate) struct Edit {
    pub(crate) is_changed: bool,
    pub(crate) old_len: usize,
    pub(crate) len: usize,
    /// The value to store, unless the table already has it.
    pub(crate) value: Option<Value>,
    pub(crate) work: u64,
}

/// Applies one command's changes to a collection. Ranks mean the same as in [`View`].
pub(crate) struct Editor<'a> {
    state: State<'a>,
    /// Whether a packed hash or set has Valkey's order, instead of that of its tree.
    keeps_order: bool,
    copies: usize,
    /// The work spent on copies and conversions.
    work: u64,
}

impl<'a> Editor<'a> {
    pub(crate) fn of_packed(packed: Packed<'a>, dialect: Dialect) -> Self {
        let keeps_order = dialect.is_valkey() && matches!(packed.kind, Kind::Hash | Kind::Set);
        Self { state: State::Unchanged(packed), keeps_order, copies: 0, work: 0 }
    }

    pub(crate) fn of_tree(tree: &'a mut Collection) -> Self {
        Self { state: State::Stored(tree), keeps_order: false, copies: 0, work: 0 }
    }

    /// Runs `change`, which returns whether the key counts as modified. It must return `true` if
    /// it changed anything; otherwise a packed collection loses that change.
    #[inline]
    pub(crate) fn run(mut self, change: impl FnOnce(&mut Self) -> bool) -> Edit {
        let old_len = self.len();
        let is_changed = change(&mut self);
        let len = self.len();
        let (value, work) = if is_changed { self.finish(old_len) } else { (None, self.work) };
        Edit { is_changed, old_len, len, value, work }
    }

    #[inline]
    pub(crate) fn view(&self) -> View<'_> {
        match &self.state {
            State::Unchanged(packed) => View::Packed(*packed),
            State::Packed(bytes) => View::Packed(Packed::new(bytes)),
            State::Unpacked(tree) => View::Tree(tree),
            State::Stored(tree) => View::Tree(tree),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.view().len()
    }

    /// The collection as a tree. Unpacks it if necessary.
    pub(crate) fn tree(&mut self) -> &mut Collection {
        if let View::Packed(packed) = self.view() {
            let mut tree = packed.unpack();
            tree.order.take_if(|_| !self.keeps_order);
            self.work += tree.len() as u64 * CHANGE_WORK;
            self.state = State::Unpacked(tree);
        }
        match &mut self.state {
            State::Unpacked(tree) => tree,
            State::Stored(tree) => tree,
            State::Unchanged(_) | State::Packed(_) => unreachable!("unpacked above"),
        }
    }

    /// Returns the packed collection, or `None` if a change that adds `added_bytes` should use the
    /// tree instead.
    #[inline]
    fn packed(&self, added_bytes: usize) -> Option<Packed<'_>> {
        let View::Packed(packed) = self.view() else { return None };
        (self.copies < COPIES_MAX && added_bytes <= ITEM_BYTES_MAX).then_some(packed)
    }

    fn set_packed(&mut self, bytes: Vec<u8>) {
        self.copies += 1;
        self.work += bytes.len() as u64 / PACKED_BYTES_PER_WORK;
        let fits = Packed::new(&bytes).fits();
        self.state = State::Packed(bytes);
        if !fits {
            self.tree();
        }
    }

    /// Calls `change` for each item. In a large collection, this prefetches the `member` of several
    /// items at a time, which is a name and perhaps its new score.
    pub(crate) fn for_each<'i, T>(
        &mut self,
        items: &'i [T],
        member: impl Fn(&'i T) -> (&'i [u8], Option<f64>),
        mut change: impl FnMut(&mut Self, &'i T),
    ) {
        for chunk in items.chunks(PREFETCHED_MAX) {
            // `Store::prepare` has taken care of a single one.
            if let (View::Tree(tree), [_, _, ..]) = (self.view(), chunk)
                && tree.is_large()
            {
                let members = chunk.iter().map(&member);
                Tree::prefetch(members.flat_map(|(name, score)| tree.searches(name, score)));
            }
            chunk.iter().for_each(|item| change(self, item));
        }
    }

    /// Adds or replaces a field or member. Returns whether it is new.
    pub(crate) fn put(&mut self, name: &[u8], value: &[u8]) -> bool {
        let Some(packed) = self.packed(name.len() + value.len()) else {
            return self.tree().put(name, value);
        };
        let insert = |packed: Packed<'_>| {
            let rank = match self.keeps_order {
                true => packed.next_rank(name),
                false => packed.rank(packed::order_of(packed.kind, name, value), name),
            };
            packed.splice(rank..rank, Some([name, value]))
        };
        let old_rank = packed.position(name);
        self.set_packed(match (old_rank, packed.kind) {
            (None, _) => insert(packed),
            (Some(_), Kind::Set) => return false,
            (Some(rank), Kind::Hash) => packed.splice(rank..rank + 1, Some([name, value])),
            // A new score can change the member's rank.
            (Some(rank), _) => insert(Packed::new(&packed.splice(rank..rank + 1, None))),
        });
        old_rank.is_none()
    }

    /// Adds a member of a sorted set, or changes its score. Returns whether it is new.
    pub(crate) fn put_score(&mut self, member: &[u8], score: f64) -> bool {
        self.put(member, &encode_score(score))
    }

    /// Inserts an element into a list.
    pub(crate) fn insert_at(&mut self, rank: usize, element: Element) {
        match self.packed(element.bytes()) {
            Some(packed) => self.set_packed(packed.splice(rank..rank, Some([element.name(), b""]))),
            None => self.tree().insert_at(rank, element),
        }
    }

    /// Removes a field or member. Returns whether it existed.
    pub(crate) fn remove(&mut self, name: &[u8]) -> bool {
        let Some(packed) = self.packed(0) else { return self.tree().remove(name) };
        packed.position(name).map(|rank| self.remove_at(rank)).is_some()
    }

    pub(crate) fn remove_at(&mut self, rank: usize) {
        self.remove_range(rank..rank + 1);
    }

    pub(crate) fn remove_range(&mut self, ranks: Range<usize>) {
        match self.packed(0) {
            _ if ranks.is_empty() => {}
            Some(packed) => self.set_packed(packed.splice(ranks, None)),
            None => self.tree().remove_range(ranks),
        }
    }

    /// Keeps only these ascending ranges. Returns the old tree, if any, for the caller to free.
    pub(crate) fn keep_ranges(&mut self, ranges: &[Range<usize>; 2]) -> Option<Collection> {
        if self.packed(0).is_none() {
            let tree = self.tree();
            return Some(std::mem::replace(tree, tree.with_ranges(ranges)));
        }
        let [first, second] = ranges;
        for gap in [second.end..self.len(), first.end..second.start, 0..first.start] {
            self.remove_range(gap);
        }
        None
    }

    /// Returns the value to store, unless the table already has it, and the work that was spent.
    fn finish(self, old_len: usize) -> (Option<Value>, u64) {
        let pack_work = self.len().min(packed::LEN_MAX) as u64 * PACK_WORK;
        match self.state {
            // Storing it again updates the key's version.
            State::Unchanged(packed) => (Some(Value::Packed(packed.splice(0..0, None).into())), 0),
            State::Packed(bytes) => (Some(Value::Packed(bytes.into())), self.work),
            State::Unpacked(tree) => (Some(tree.into()), self.work + pack_work),
            // After a large trim, trying to pack is cheaper than the trim itself was.
            State::Stored(tree) if tree.len() < old_len / 2 || packed::fits_with_margin(tree) => {
                (packed::pack(tree).map(|bytes| Value::Packed(bytes.into())), pack_work)
            }
            State::Stored(_) => (None, 0),
        }
    }
}
