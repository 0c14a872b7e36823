//! What counts as a majority of the nodes.

use std::cmp::Reverse;

use smallvec::SmallVec;

/// The index of a node in its client's list.
pub(crate) type NodeIndex = usize;

/// At most one value per node. It needs no allocation for the usual numbers of nodes.
pub(crate) type PerNode<T> = SmallVec<[T; 7]>;

/// The number of nodes, which determines the size of a quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Quorum {
    nodes: usize,
}

impl Quorum {
    /// N/2+1 of N nodes.
    pub(crate) fn of(nodes: usize) -> Self {
        Self { nodes }
    }

    pub(crate) fn size(self) -> usize {
        self.nodes / 2 + 1
    }

    /// Whether a quorum is still possible when `out` nodes cannot be part of it.
    pub(crate) fn possible_without(self, out: usize) -> bool {
        self.nodes.saturating_sub(out) >= self.size()
    }

    /// The largest value that at least a quorum of `values` reaches.
    pub(crate) fn reached<T: Ord + Copy>(self, mut values: impl Iterator<Item = T>) -> Option<T> {
        // Every step of a request comes through here, and most clients have one node.
        if self.nodes == 1 {
            return values.next();
        }

        // In ascending order, the last `size` values are all at least as large as the first of them.
        let mut values: PerNode<T> = values.collect();
        values.sort_unstable();
        let index = values.len().checked_sub(self.size())?;
        values.get(index).copied()
    }

    /// The smallest value that at least a quorum of `values` does not exceed.
    pub(crate) fn earliest<T: Ord + Copy>(self, values: impl Iterator<Item = T>) -> Option<T> {
        self.reached(values.map(Reverse))
            .map(|Reverse(value)| value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quorum_is_more_than_half() {
        for (nodes, size) in [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3), (100, 51)] {
            assert_eq!(Quorum::of(nodes).size(), size, "{nodes}");
        }
        assert!(Quorum::of(5).possible_without(2));
        assert!(!Quorum::of(5).possible_without(3));
    }

    #[test]
    fn a_value_holds_for_a_quorum_only_if_enough_nodes_have_one() {
        let quorum = Quorum::of(5);
        assert_eq!(quorum.reached([4, 1, 3, 2].into_iter()), Some(2));
        assert_eq!(quorum.earliest([4, 1, 3, 2].into_iter()), Some(3));
        assert_eq!(quorum.reached([4, 1].into_iter()), None);
    }
}
