//! Decides which of two related clusters gives way to the other (rule N11).

use alloc::vec::Vec;

/// Where a cluster comes from.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Lineage {
    /// The cluster's ID.
    pub cluster: u64,
    /// The clusters that it has replaced by a recovery or a restore, newest first.
    pub predecessors: Vec<u64>,
    /// Whether it was restored from a backup, and not recovered.
    pub is_restored: bool,
    /// A round of its ballots, or 0 if that is not known. Its rounds begin at the time of its first
    /// election (rule N12), so this orders two clusters by age.
    pub round: u64,
}

impl Lineage {
    /// Whether one cluster comes from the other, or both from the same one.
    #[must_use]
    pub fn is_related_to(&self, other: &Self) -> bool {
        let is_shared = |cluster| other.predecessors.contains(cluster);
        self.predecessors.contains(&other.cluster)
            || is_shared(&self.cluster)
            || self.predecessors.iter().any(is_shared)
    }

    /// Whether the replicas of `other` must give way to this cluster.
    #[must_use]
    pub fn supersedes(&self, other: &Self) -> bool {
        if self.predecessors.contains(&other.cluster) {
            return true;
        }
        let are_siblings = self.cluster != other.cluster
            && !other.predecessors.contains(&self.cluster)
            && self.is_related_to(other);
        if !are_siblings || self.round == 0 || other.round == 0 {
            return false;
        }

        // A restore needs every member to be emptied first, so the operator meant it to replace the
        // earlier cluster. A recovery needs one old disk, and no knowledge of the other hosts.
        let is_later = (self.round, self.cluster) > (other.round, other.cluster);
        if is_later { self.is_restored } else { !other.is_restored }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn recovered(cluster: u64, predecessors: &[u64], round: u64) -> Lineage {
        Lineage { cluster, predecessors: predecessors.to_vec(), is_restored: false, round }
    }

    fn restored(cluster: u64, predecessors: &[u64], round: u64) -> Lineage {
        Lineage { is_restored: true, ..recovered(cluster, predecessors, round) }
    }

    // Rule N11.
    #[test]
    fn one_of_two_related_clusters_stays() {
        for (stays, retires) in [
            (recovered(2, &[1], 0), recovered(1, &[], 0)),
            (restored(2, &[1], 0), recovered(1, &[], 0)),
            (recovered(3, &[2, 1], 20), recovered(2, &[1], 10)),
            (recovered(3, &[1], 10), recovered(2, &[1], 20)),
            (recovered(2, &[1], 10), recovered(3, &[1], 10)),
            (restored(3, &[1], 10), recovered(2, &[1], 20)),
            (restored(2, &[1], 20), recovered(3, &[1], 10)),
            (restored(2, &[1], 20), restored(3, &[1], 10)),
        ] {
            assert!(stays.supersedes(&retires), "{stays:?}");
            assert!(!retires.supersedes(&stays), "{retires:?}");
        }
    }

    #[test]
    fn doubt_retires_neither() {
        for (one, other) in [
            (recovered(2, &[1], 10), recovered(2, &[1], 20)),
            (recovered(2, &[1], 10), recovered(4, &[3], 20)),
            (recovered(2, &[1], 10), recovered(3, &[1], 0)),
            (restored(2, &[1], 10), restored(3, &[1], 0)),
        ] {
            assert!(!one.supersedes(&other) && !other.supersedes(&one), "{other:?}");
        }
    }
}
