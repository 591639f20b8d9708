//! A persistent B+ tree with access by rank, which backs every collection that is not packed.
//!
//! Clones share all nodes, and a change copies only the path to its leaf. A change therefore costs
//! O(log n) even while a checkpoint holds an older version. A tree's shape depends on its history,
//! so no method exposes it.
//!
//! We can't use the maintained persistent collection crates, because the maps in `rpds` and `imbl`
//! have no access by rank, which `ZRANK` and `ZRANGE` need.

use Content::{Branch, Leaf};
use std::ops::Range;
use std::sync::Arc;

/// The maximum number of children or elements per node. Two neighbours merge once they would fill
/// at most three quarters of a node.
const WIDTH: usize = 32;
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
        let end = LENGTH_BYTES + name.len();
        let mut data: Arc<[u8]> = std::iter::repeat_n(0, end + value.len()).collect();
        let bytes = Arc::make_mut(&mut data);
        bytes[..LENGTH_BYTES].copy_from_slice(&(name.len() as u32).to_le_bytes());
        bytes[LENGTH_BYTES..end].copy_from_slice(name);
        bytes[end..].copy_from_slice(value);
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

/// A sequence of elements.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tree {
    root: Option<Node>,
}

/// A subtree. Its length and first order are stored inline in the parent, so that a search can skip
/// it without following its pointer, which would be a cache miss in a large tree.
#[derive(Clone, Debug)]
struct Node {
    /// The number of elements.
    len: usize,
    /// The order of the first element.
    order: u64,
    content: Content,
}

#[derive(Clone, Debug)]
enum Content {
    Leaf(Arc<Vec<Element>>),
    Branch(Arc<Vec<Node>>),
}

impl Tree {
    pub(crate) fn len(&self) -> usize {
        self.root.as_ref().map_or(0, |root| root.len)
    }

    pub(crate) fn get(&self, rank: usize) -> Option<&Element> {
        (rank < self.len()).then(|| self.leaf(rank)).and_then(|(leaf, at)| leaf.get(at))
    }

    /// The number of elements of a sorted tree that precede this order and name.
    pub(crate) fn rank(&self, order: u64, name: &[u8]) -> usize {
        let Some(mut node) = self.root.as_ref() else { return 0 };
        let mut rank = 0;
        loop {
            match &node.content {
                Leaf(elements) => {
                    let is_before = |element: &Element| element.name() < name;
                    return rank + count_before(elements, order, |it| it.order, is_before);
                }
                Branch(children) => {
                    let starts_before = |child: &Node| child.first().name() < name;
                    let index = count_before(&children[1..], order, |it| it.order, starts_before);
                    rank += total_len(&children[..index]);
                    node = &children[index];
                }
            }
        }
    }

    /// The rank of an element in a sorted tree, or else the rank at which it belongs.
    pub(crate) fn search(&self, order: u64, name: &[u8]) -> Result<usize, usize> {
        let rank = self.rank(order, name);
        let is_found = self.get(rank).is_some_and(|it| it.order == order && it.name() == name);
        if is_found { Ok(rank) } else { Err(rank) }
    }

    /// The elements with these ranks, from the front or from the back.
    pub(crate) fn range(
        &self,
        ranks: Range<usize>,
        is_reversed: bool,
    ) -> impl Iterator<Item = &Element> {
        let mut ranks = ranks.start..ranks.end.min(self.len());
        let mut leaf = [].iter();
        std::iter::from_fn(move || {
            let rank = if is_reversed { ranks.next_back() } else { ranks.next() }?;
            if leaf.as_slice().is_empty() {
                let (elements, at) = self.leaf(rank);
                leaf = if is_reversed { elements[..=at].iter() } else { elements[at..].iter() };
            }
            if is_reversed { leaf.next_back() } else { leaf.next() }
        })
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Element> {
        self.range(0..self.len(), false)
    }

    /// Inserts an element at a rank up to the length.
    pub(crate) fn insert(&mut self, rank: usize, element: Element) {
        let Some(mut root) = self.root.take() else {
            self.root = Some(Node::leaf(vec![element]));
            return;
        };
        self.root = Some(match root.insert(rank, element) {
            Some(sibling) => Node::branch(vec![root, sibling]),
            None => root,
        });
    }

    /// Removes the element at a rank below the length.
    pub(crate) fn remove(&mut self, rank: usize) -> Element {
        let mut root = self.root.take().expect("the rank is below the length");
        let element = root.remove(rank);
        while let Branch(children) = &root.content
            && let [only] = &children[..]
        {
            root = only.clone();
        }
        self.root = Some(root).filter(|root| root.len > 0);
        element
    }

    /// The leaf with the element at this rank, and the index in it.
    fn leaf(&self, mut rank: usize) -> (&[Element], usize) {
        let Some(mut node) = self.root.as_ref() else { return (&[], 0) };
        loop {
            match &node.content {
                Leaf(elements) => return (elements, rank),
                Branch(children) => node = &children[descend(children, &mut rank)],
            }
        }
    }
}

impl Node {
    fn leaf(elements: Vec<Element>) -> Self {
        Self { len: elements.len(), order: elements[0].order, content: Leaf(Arc::new(elements)) }
    }

    fn branch(children: Vec<Node>) -> Self {
        let len = total_len(&children);
        Self { len, order: children[0].order, content: Branch(Arc::new(children)) }
    }

    fn width(&self) -> usize {
        match &self.content {
            Leaf(_) => self.len,
            Branch(children) => children.len(),
        }
    }

    /// The first element. No node of a tree is empty.
    fn first(&self) -> &Element {
        match &self.content {
            Leaf(elements) => &elements[0],
            Branch(children) => children[0].first(),
        }
    }

    /// Inserts an element. If this node was full, splits it and returns the second half.
    fn insert(&mut self, mut rank: usize, element: Element) -> Option<Node> {
        if rank == 0 {
            self.order = element.order;
        }
        let half = match &mut self.content {
            Leaf(elements) => {
                insert_or_split(Arc::make_mut(elements), rank, element).map(Node::leaf)
            }
            Branch(children) => {
                let children = Arc::make_mut(children);
                let index = descend(children, &mut rank);
                let sibling = children[index].insert(rank, element);
                sibling.and_then(|it| insert_or_split(children, index + 1, it)).map(Node::branch)
            }
        };
        self.len = self.len + 1 - half.as_ref().map_or(0, |half| half.len);
        half
    }

    fn remove(&mut self, mut rank: usize) -> Element {
        self.len -= 1;
        let children = match &mut self.content {
            Leaf(elements) => {
                let element = Arc::make_mut(elements).remove(rank);
                self.order = elements.first().map_or(0, |first| first.order);
                return element;
            }
            Branch(children) => Arc::make_mut(children),
        };
        let index = descend(children, &mut rank);
        let element = children[index].remove(rank);

        let fits = |right: &usize| {
            (1..children.len()).contains(right)
                && children[right - 1].width() + children[*right].width() <= WIDTH * 3 / 4
        };
        if children[index].len == 0 {
            children.remove(index);
        } else if let Some(right) = [index, index + 1].into_iter().find(fits) {
            let merged = children.remove(right);
            children[right - 1].append(merged);
        }
        self.order = children.first().map_or(0, |first| first.order);
        element
    }

    fn append(&mut self, other: Node) {
        self.len += other.len;
        match (&mut self.content, other.content) {
            (Leaf(own), Leaf(more)) => Arc::make_mut(own).extend(Arc::unwrap_or_clone(more)),
            (Branch(own), Branch(more)) => Arc::make_mut(own).extend(Arc::unwrap_or_clone(more)),
            _ => unreachable!("all leaves have the same depth"),
        }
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

fn total_len(nodes: &[Node]) -> usize {
    nodes.iter().map(|node| node.len).sum()
}

/// Returns the child that holds the element at `rank`, and makes `rank` relative to that child. A
/// rank past the end belongs to the last child.
fn descend(children: &[Node], rank: &mut usize) -> usize {
    let mut index = 0;
    while index + 1 < children.len() && *rank >= children[index].len {
        *rank -= children[index].len;
        index += 1;
    }
    index
}

/// Inserts into a node. If the node is full, splits it first and returns the second half.
fn insert_or_split<T>(node: &mut Vec<T>, index: usize, new: T) -> Option<Vec<T>> {
    if node.len() < WIDTH {
        node.insert(index, new);
        return None;
    }
    // Queues and restores only append. A split in the middle would leave all their nodes half
    // empty, so an append splits at the end.
    let cut = if index == node.len() { WIDTH - 1 } else { WIDTH / 2 };
    let mut half = node.split_off(cut);
    match index.checked_sub(cut) {
        Some(index) => half.insert(index, new),
        None => node.insert(index, new),
    }
    Some(half)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_consensus::prng::Prng;

    #[test]
    fn tree_behaves_as_a_sorted_vector_and_clones_do_not_change() {
        let mut random = Prng::new(1);
        let mut tree = Tree::default();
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
