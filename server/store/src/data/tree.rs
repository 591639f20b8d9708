//! A persistent B+ tree with access by rank, which backs every collection that is not packed.
//!
//! Clones share all nodes, and a change copies only the path to its leaf. A change therefore costs
//! O(log n) even while a checkpoint holds an older version. A tree's shape depends on its history,
//! so it must not affect any result.
//!
//! A leaf is a vector of [`Element`]s, except in lists and streams, which pack theirs (`block.rs`).
//!
//! We can't use the maintained persistent collection crates, because the maps in `rpds` and `imbl`
//! have no access by rank, which `ZRANK` and `ZRANGE` need.

use std::hint::black_box;
use std::ops::Range;
use std::sync::Arc;

/// The maximum number of children or elements per node.
const WIDTH: usize = 32;
/// Two neighbours merge once they would fill at most this much of a node.
const MERGED_WIDTH: usize = WIDTH * 3 / 4;
const LENGTH_BYTES: usize = size_of::<u32>();

/// An element of a collection. Sorted trees compare `order`, and then the name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Element {
    pub(crate) order: u64,
    /// The name's length, the name and the value. Storing the length in a separate field would make
    /// the leaves a third larger.
    data: Arc<[u8]>,
}

impl Element {
    pub(crate) fn new(order: u64, name: &[u8], value: &[u8]) -> Self {
        Self::build(order, name, value.len(), |out| out.copy_from_slice(value))
    }

    /// An element whose value `fill` writes in place.
    pub(crate) fn build(
        order: u64,
        name: &[u8],
        value_bytes: usize,
        fill: impl FnOnce(&mut [u8]),
    ) -> Self {
        let end = LENGTH_BYTES + name.len();
        let mut data: Arc<[u8]> = std::iter::repeat_n(0, end + value_bytes).collect();
        let bytes = Arc::make_mut(&mut data);
        bytes[..LENGTH_BYTES].copy_from_slice(&(name.len() as u32).to_le_bytes());
        bytes[LENGTH_BYTES..end].copy_from_slice(name);
        fill(&mut bytes[end..]);
        Self { order, data }
    }

    /// Returns the same name and value with a different `order`, without copying them.
    pub(crate) fn with_order(&self, order: u64) -> Self {
        Self { order, ..self.clone() }
    }

    pub(crate) fn name(&self) -> &[u8] {
        self.parts().0
    }

    pub(crate) fn value(&self) -> &[u8] {
        self.parts().1
    }

    fn parts(&self) -> (&[u8], &[u8]) {
        let (length, rest) = self.data.split_first_chunk().expect("written by `new`");
        rest.split_at(u32::from_le_bytes(*length) as usize)
    }

    /// The length of name and value.
    pub(crate) fn bytes(&self) -> usize {
        self.data.len() - LENGTH_BYTES
    }

    /// Whether this element sorts before the given order and name. The name is only read if the
    /// orders are equal.
    pub(crate) fn is_before(&self, order: u64, name: &[u8]) -> bool {
        self.order < order || (self.order == order && self.name() < name)
    }
}

/// Consecutive elements at the bottom of a tree. A leaf is never empty.
pub(crate) trait Leaf: Clone {
    type Removed;

    fn of(element: Element) -> Self;

    fn len(&self) -> usize;

    fn first_order(&self) -> u64;

    /// Whether the first element's name sorts before `name`.
    fn starts_before(&self, name: &[u8]) -> bool;

    /// The number of elements of a sorted leaf that precede this order and name.
    fn rank(&self, order: u64, name: &[u8]) -> usize;

    /// Inserts an element. If that splits this leaf, returns the new leaves that follow it.
    fn insert(&mut self, index: usize, element: Element) -> Vec<Self>;

    /// Removes an element. If it was the only one, the leaf must not be used again.
    fn remove(&mut self, index: usize) -> Self::Removed;

    /// Whether the two leaves are small enough to merge.
    fn can_append(&self, other: &Self) -> bool;

    fn append(&mut self, other: Self);
}

impl Leaf for Vec<Element> {
    type Removed = Element;

    fn of(element: Element) -> Self {
        vec![element]
    }

    fn len(&self) -> usize {
        self.len()
    }

    fn first_order(&self) -> u64 {
        self[0].order
    }

    fn starts_before(&self, name: &[u8]) -> bool {
        self[0].name() < name
    }

    fn rank(&self, order: u64, name: &[u8]) -> usize {
        count_before(self, order, |it| it.order, |it| it.name() < name)
    }

    fn insert(&mut self, index: usize, element: Element) -> Vec<Self> {
        if self.len() < WIDTH {
            self.insert(index, element);
            return Vec::new();
        }
        let cut = split_point(index);
        let mut half = self.split_off(cut);
        match index.checked_sub(cut) {
            Some(index) => half.insert(index, element),
            None => self.insert(index, element),
        }
        vec![half]
    }

    fn remove(&mut self, index: usize) -> Element {
        self.remove(index)
    }

    fn can_append(&self, other: &Self) -> bool {
        self.len() + other.len() <= MERGED_WIDTH
    }

    fn append(&mut self, other: Self) {
        self.extend(other);
    }
}

/// A sequence of elements.
#[derive(Clone, Debug)]
pub(crate) struct Tree<L = Vec<Element>> {
    root: Option<Node<L>>,
}

/// A subtree. Its length and first order are stored inline in the parent, so that a search can skip
/// it without following its pointer, which would be a cache miss in a large tree.
#[derive(Clone, Debug)]
struct Node<L> {
    /// The number of elements.
    len: usize,
    /// The order of the first element.
    order: u64,
    content: Content<L>,
}

#[derive(Clone, Debug)]
enum Content<L> {
    Leaf(Arc<L>),
    Branch(Arc<Vec<Node<L>>>),
}

impl<L> Default for Tree<L> {
    fn default() -> Self {
        Self { root: None }
    }
}

impl Tree {
    pub(crate) fn get(&self, rank: usize) -> Option<&Element> {
        self.leaf(rank).map(|(leaf, index)| &leaf[index])
    }

    /// The rank of an element in a sorted tree, or else the rank at which it belongs.
    pub(crate) fn search(&self, order: u64, name: &[u8]) -> Result<usize, usize> {
        self.locate(order, name).map(|(rank, _)| rank)
    }

    /// Like [`Tree::search`], but also returns the element.
    pub(crate) fn locate(&self, order: u64, name: &[u8]) -> Result<(usize, &Element), usize> {
        let (leaf, first) = self.leaf_before(order, name).ok_or(0usize)?;
        let index = leaf.rank(order, name);
        let rank = first + index;
        let next = leaf.get(index).or_else(|| self.get(rank));
        next.filter(|it| it.order == order && it.name() == name).map(|it| (rank, it)).ok_or(rank)
    }

    /// Replaces the element at a rank below the length by one with the same order and name.
    pub(crate) fn replace(&mut self, mut rank: usize, element: Element) -> Element {
        let mut node = self.root.as_mut().expect("the rank is below the length");
        loop {
            match &mut node.content {
                Content::Leaf(leaf) => {
                    return std::mem::replace(&mut Arc::make_mut(leaf)[rank], element);
                }
                Content::Branch(children) => {
                    let index = descend(children, &mut rank);
                    node = &mut Arc::make_mut(children)[index];
                }
            }
        }
    }

    /// Loads the paths to these orders into the CPU cache.
    ///
    /// A search of a tree that exceeds the cache waits for memory several times in a row, which
    /// takes longer than the rest of a command. We descend all paths together, level by level,
    /// because the CPU can overlap independent reads. As in `Table::prefetch`, the reads of a step
    /// have a loop of their own, since a mispredicted search would cancel those in flight.
    pub(crate) fn prefetch<'a>(searches: impl Iterator<Item = (&'a Self, u64)>) {
        let roots = searches.filter_map(|(tree, order)| Some((tree.root.as_ref()?, order)));
        let mut paths: Vec<_> = roots.collect();
        let mut leaves = Vec::with_capacity(paths.len());
        while !paths.is_empty() {
            black_box(paths.iter().map(|(node, _)| node.width()).sum::<usize>());
            black_box(paths.iter().fold(0, |sum, (node, _)| sum ^ node.touch()));
            paths.retain_mut(|(node, order)| match &node.content {
                Content::Leaf(leaf) => {
                    leaves.extend(leaf.iter().find(|element| element.order == *order));
                    false
                }
                Content::Branch(children) => {
                    let index = children[1..].iter().take_while(|it| it.order <= *order).count();
                    *node = &children[index];
                    true
                }
            });
        }
        black_box(leaves.iter().fold(0, |sum, element| sum ^ element.data[0]));
    }

    /// The elements with these ranks, from the front or from the back.
    pub(crate) fn range(
        &self,
        ranks: Range<usize>,
        is_reversed: bool,
    ) -> impl Iterator<Item = &Element> {
        let mut leaves = self.leaves(ranks, is_reversed);
        let mut elements = [].iter();
        std::iter::from_fn(move || {
            if elements.as_slice().is_empty() {
                let (leaf, indexes) = leaves.next()?;
                elements = leaf[indexes].iter();
                // Each element has its own allocation. Reading them together overlaps the misses.
                black_box(elements.clone().fold(0, |sum, element| sum ^ element.data[0]));
            }
            if is_reversed { elements.next_back() } else { elements.next() }
        })
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Element> {
        self.range(0..self.len(), false)
    }
}

impl<L: Leaf> Tree<L> {
    pub(crate) fn len(&self) -> usize {
        self.root.as_ref().map_or(0, |root| root.len)
    }

    /// The number of elements of a sorted tree that precede this order and name.
    pub(crate) fn rank(&self, order: u64, name: &[u8]) -> usize {
        self.leaf_before(order, name).map_or(0, |(leaf, first)| first + leaf.rank(order, name))
    }

    /// The last leaf of a sorted tree that starts before this order and name, or else the first
    /// one. It comes with the rank of its first element.
    fn leaf_before(&self, order: u64, name: &[u8]) -> Option<(&L, usize)> {
        let mut node = self.root.as_ref()?;
        let mut rank = 0;
        loop {
            match &node.content {
                Content::Leaf(leaf) => return Some((leaf, rank)),
                Content::Branch(children) => {
                    let starts_before = |child: &Node<L>| child.first_leaf().starts_before(name);
                    let index = count_before(&children[1..], order, |it| it.order, starts_before);
                    rank += total_len(&children[..index]);
                    node = &children[index];
                }
            }
        }
    }

    /// The leaves that hold these ranks, from the front or from the back. Each comes with the
    /// indexes that the ranks have in it.
    pub(crate) fn leaves(
        &self,
        ranks: Range<usize>,
        is_reversed: bool,
    ) -> impl Iterator<Item = (&L, Range<usize>)> {
        let mut ranks = ranks.start..ranks.end.min(self.len());
        std::iter::from_fn(move || {
            if ranks.is_empty() {
                return None;
            }
            if is_reversed {
                let (leaf, last) = self.leaf(ranks.end - 1)?;
                let count = ranks.len().min(last + 1);
                ranks.end -= count;
                Some((leaf, last + 1 - count..last + 1))
            } else {
                let (leaf, first) = self.leaf(ranks.start)?;
                let count = ranks.len().min(leaf.len() - first);
                ranks.start += count;
                Some((leaf, first..first + count))
            }
        })
    }

    /// Inserts an element at a rank up to the length.
    pub(crate) fn insert(&mut self, rank: usize, element: Element) {
        let Some(root) = &mut self.root else {
            self.root = Some(Node::leaf(L::of(element)));
            return;
        };
        let mut nodes = root.insert(rank, element);
        if !nodes.is_empty() {
            nodes.insert(0, root.clone());
            *root = Node::branch(nodes);
        }
    }

    /// Removes the element at a rank below the length.
    pub(crate) fn remove(&mut self, rank: usize) -> L::Removed {
        let mut root = self.root.take().expect("the rank is below the length");
        let removed = root.remove(rank);
        while let Content::Branch(children) = &root.content
            && let [only] = &children[..]
        {
            root = only.clone();
        }
        self.root = Some(root).filter(|root| root.len > 0);
        removed
    }

    /// The leaf with the element at this rank, and the index in it.
    fn leaf(&self, mut rank: usize) -> Option<(&L, usize)> {
        let mut node = self.root.as_ref().filter(|root| rank < root.len)?;
        loop {
            match &node.content {
                Content::Leaf(leaf) => return Some((leaf, rank)),
                Content::Branch(children) => node = &children[descend(children, &mut rank)],
            }
        }
    }
}

impl Node<Vec<Element>> {
    /// The number of children or elements.
    fn width(&self) -> usize {
        match &self.content {
            Content::Leaf(leaf) => leaf.len(),
            Content::Branch(children) => children.len(),
        }
    }

    /// Reads every other child or element, of which a cache line holds at least two.
    fn touch(&self) -> u64 {
        match &self.content {
            Content::Leaf(leaf) => leaf.iter().step_by(2).fold(0, |sum, it| sum ^ it.order),
            Content::Branch(nodes) => nodes.iter().step_by(2).fold(0, |sum, it| sum ^ it.order),
        }
    }
}

impl<L: Leaf> Node<L> {
    fn leaf(leaf: L) -> Self {
        Self { len: leaf.len(), order: leaf.first_order(), content: Content::Leaf(Arc::new(leaf)) }
    }

    fn branch(children: Vec<Self>) -> Self {
        let len = total_len(&children);
        Self { len, order: children[0].order, content: Content::Branch(Arc::new(children)) }
    }

    /// No node of a tree is empty.
    fn first_leaf(&self) -> &L {
        match &self.content {
            Content::Leaf(leaf) => leaf,
            Content::Branch(children) => children[0].first_leaf(),
        }
    }

    /// Inserts an element. If that splits this node, returns the new nodes that follow it.
    fn insert(&mut self, mut rank: usize, element: Element) -> Vec<Self> {
        if rank == 0 {
            self.order = element.order;
        }
        self.len += 1;
        let siblings = match &mut self.content {
            Content::Leaf(leaf) => {
                let leaves = Arc::make_mut(leaf).insert(rank, element);
                if leaves.is_empty() {
                    return Vec::new();
                }
                leaves.into_iter().map(Self::leaf).collect()
            }
            Content::Branch(children) => {
                let children = Arc::make_mut(children);
                let index = descend(children, &mut rank);
                let new = children[index].insert(rank, element);
                if new.is_empty() {
                    return new;
                }

                // A split can leave a tiny block at either end, which may fit into its neighbour.
                let last = index + new.len();
                children.splice(index + 1..index + 1, new);
                for right in (index..=last + 1).rev() {
                    try_merge(children, right);
                }
                if children.len() <= WIDTH {
                    return Vec::new();
                }
                let half = children.split_off(split_point(last));
                children.shrink_to(WIDTH);
                vec![Self::branch(half)]
            }
        };
        self.len -= total_len(&siblings);
        siblings
    }

    fn remove(&mut self, mut rank: usize) -> L::Removed {
        self.len -= 1;
        let children = match &mut self.content {
            Content::Leaf(leaf) => {
                let removed = Arc::make_mut(leaf).remove(rank);
                if rank == 0 && self.len > 0 {
                    self.order = leaf.first_order();
                }
                return removed;
            }
            Content::Branch(children) => Arc::make_mut(children),
        };
        let index = descend(children, &mut rank);
        let removed = children[index].remove(rank);

        if children[index].len == 0 {
            children.remove(index);
        } else {
            try_merge(children, index + 1);
        }
        try_merge(children, index);
        self.order = children.first().map_or(0, |first| first.order);
        removed
    }

    fn can_append(&self, other: &Self) -> bool {
        match (&self.content, &other.content) {
            (Content::Leaf(own), Content::Leaf(more)) => own.can_append(more),
            (Content::Branch(own), Content::Branch(more)) => own.len() + more.len() <= MERGED_WIDTH,
            _ => unreachable!("all leaves have the same depth"),
        }
    }

    fn append(&mut self, other: Self) {
        self.len += other.len;
        match (&mut self.content, other.content) {
            (Content::Leaf(own), Content::Leaf(more)) => {
                Arc::make_mut(own).append(Arc::unwrap_or_clone(more));
            }
            (Content::Branch(own), Content::Branch(more)) => {
                Arc::make_mut(own).extend(Arc::unwrap_or_clone(more));
            }
            _ => unreachable!("all leaves have the same depth"),
        }
    }
}

/// Merges the child at `right` into its left neighbour, if both exist and are small enough.
fn try_merge<L: Leaf>(children: &mut Vec<Node<L>>, right: usize) {
    if (1..children.len()).contains(&right) && children[right - 1].can_append(&children[right]) {
        let merged = children.remove(right);
        children[right - 1].append(merged);
    }
}

/// Counts the sorted items that come before `order`. `is_before` breaks ties between items with
/// exactly that order.
///
/// In a large tree, most of the time is spent waiting for memory. A binary search would stall at
/// every step, whereas the CPU prefetches ahead of a linear scan, so we scan the orders. Names are
/// stored in separate allocations, so for those we minimize the number of steps instead.
#[inline]
fn count_before<T>(
    items: &[T],
    order: u64,
    order_of: impl Fn(&T) -> u64,
    is_before: impl Fn(&T) -> bool,
) -> usize {
    let lower = items.iter().take_while(|item| order_of(item) < order).count();
    let equal = items[lower..].iter().take_while(|item| order_of(item) == order).count();
    lower + items[lower..lower + equal].partition_point(is_before)
}

fn total_len<L>(nodes: &[Node<L>]) -> usize {
    nodes.iter().map(|node| node.len).sum()
}

/// Returns the child that holds the element at `rank`, and makes `rank` relative to that child. A
/// rank past the end belongs to the last child.
fn descend<L>(children: &[Node<L>], rank: &mut usize) -> usize {
    let mut index = 0;
    while index + 1 < children.len() && *rank >= children[index].len {
        *rank -= children[index].len;
        index += 1;
    }
    index
}

/// Where to split a full node for an insertion at `index`. Queues and restores only append. A split
/// in the middle would leave all their nodes half empty, so an append splits at the end.
fn split_point(index: usize) -> usize {
    if index >= WIDTH { WIDTH - 1 } else { WIDTH / 2 }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_consensus::prng::Prng;

    #[test]
    fn tree_behaves_as_a_sorted_vector_and_clones_do_not_change() {
        let mut random = Prng::new(1);
        let mut tree: Tree = Tree::default();
        let mut model: Vec<u64> = Vec::new();
        let mut clones = Vec::new();
        for step in 0..60_000 {
            // It grows to three levels, and shrinks to nothing.
            if random.below(10) < if step < 20_000 { 8 } else { 3 } {
                let order = random.below(1 << 40);
                let rank = tree.search(order, b"").unwrap_err();
                assert_eq!(rank, model.partition_point(|other| *other < order));
                tree.insert(rank, Element::new(order, b"", b""));
                model.insert(rank, order);
            } else if !model.is_empty() {
                let rank = random.below(model.len() as u64) as usize;
                assert_eq!(tree.remove(rank).order, model.remove(rank));
            }
            if step % 3_000 == 0 {
                clones.push((tree.clone(), model.clone()));
            }
        }

        for (tree, model) in clones {
            assert!(tree.iter().map(|it| &it.order).eq(&model));
            let ranks = model.len() / 3..model.len() / 2;
            let reversed = tree.range(ranks.clone(), true).map(|it| &it.order);
            assert!(reversed.eq(model[ranks].iter().rev()));
        }
    }
}
