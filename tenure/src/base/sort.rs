//! A stable sort that is compiled once. The sort of `std` is faster, but each use adds about 8 KB to a program.

use std::cmp::Ordering;

pub(crate) fn by_key<T, K: Ord>(items: &mut [T], key: impl Fn(&T) -> K) {
    if items.len() < 2 {
        return;
    }
    let positions = sorted_positions(items.len(), &|one, other| key(&items[one]).cmp(&key(&items[other])));
    reorder(items, positions);
}

fn sorted_positions(count: usize, compare: &dyn Fn(usize, usize) -> Ordering) -> Vec<usize> {
    let mut positions: Vec<usize> = (0..count).collect();
    positions.sort_by(|one, other| compare(*one, *other));
    positions
}

/// Moves the item at `sources[i]` to `i`, along each cycle of the permutation.
fn reorder<T>(items: &mut [T], mut sources: Vec<usize>) {
    for start in 0..items.len() {
        let mut target = start;
        loop {
            // A finished position is its own source, so each cycle is followed once.
            let source = std::mem::replace(&mut sources[target], target);
            if source == start {
                break;
            }
            items.swap(target, source);
            target = source;
        }
    }
}

#[cfg(test)]
#[test]
fn the_order_is_that_of_the_stable_sort_of_std() {
    let env = crate::base::env::Env::steady(1);
    for count in 0..100 {
        let mut items: Vec<_> = (0..count).map(|position| (env.random_bits() % 8, position)).collect();
        let mut expected = items.clone();
        expected.sort_by_key(|(key, _)| *key);

        by_key(&mut items, |(key, _)| *key);
        assert_eq!(items, expected);
    }
}
