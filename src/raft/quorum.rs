//! Quorum arithmetic.

use std::collections::BTreeSet;

use skep_base::id::NodeId;

/// The quorum size. It is 1 for zero voters, so an empty set never has a quorum.
#[must_use]
pub(super) const fn quorum_size(voters: usize) -> usize {
    voters / 2 + 1
}

/// Whether a quorum of the voters satisfies `predicate`.
#[must_use]
pub(super) fn reached(voters: &BTreeSet<NodeId>, predicate: impl Fn(NodeId) -> bool) -> bool {
    voters.iter().filter(|voter| predicate(**voter)).count() >= quorum_size(voters.len())
}

/// The highest value that a quorum of the voters has reached; 0 without voters.
#[must_use]
pub(super) fn quorum_value(voters: &BTreeSet<NodeId>, value_of: impl Fn(NodeId) -> u64) -> u64 {
    let mut numbers: Vec<u64> = voters.iter().map(|voter| value_of(*voter)).collect();
    numbers.sort_unstable_by(|a, b| b.cmp(a));
    numbers.get(quorum_size(numbers.len()) - 1).copied().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn voters(count: usize) -> BTreeSet<NodeId> {
        (0..count).map(|id| NodeId::new(id as u128)).collect()
    }

    #[test]
    fn quorum_sizes() {
        let table: Vec<usize> = (0..8).map(quorum_size).collect();
        assert_eq!(table, [1, 1, 2, 2, 3, 3, 4, 4]);
        assert!(!reached(&voters(0), |_| true), "an empty set has no quorum");
        assert_eq!(quorum_value(&voters(0), |_| 7), 0);
    }

    proptest! {
        /// Compares against a brute-force search.
        #[test]
        fn quorum_value_is_the_highest_that_a_quorum_reached(
            numbers in proptest::collection::vec(0u64..12, 1..8)
        ) {
            let value_of = |voter: NodeId| numbers[usize::try_from(voter.0.0).unwrap()];
            let enough = |limit: u64| {
                2 * numbers.iter().filter(|number| **number >= limit).count() > numbers.len()
            };
            let expected = (0..12).filter(|limit| enough(*limit)).max().unwrap_or(0);
            let voters = voters(numbers.len());
            prop_assert_eq!(quorum_value(&voters, value_of), expected);
            for limit in 0..12 {
                prop_assert_eq!(reached(&voters, |voter| value_of(voter) >= limit), enough(limit));
            }
        }

        /// Any two quorums share a member, even across a single membership change.
        #[test]
        fn quorums_intersect(mask in any::<u8>(), other in any::<u8>(), count in 1usize..8) {
            let predicate = |mask: u8| move |voter: NodeId| mask >> voter.0.0 & 1 == 1;
            for now in [count, (count + 1).min(8)] {
                if reached(&voters(count), predicate(mask)) && reached(&voters(now), predicate(other)) {
                    let both = voters(count).into_iter().any(|v| predicate(mask)(v) && predicate(other)(v));
                    prop_assert!(both);
                }
            }
        }
    }
}
