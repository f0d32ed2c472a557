//! The address plan of the gateway network: node i owns the i-th block of the pool.
//!
//! A freed address is reused as late as possible, because each search starts where the last one ended. A connection to
//! a task that is gone therefore does not reach a new task.

use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use swarm_model::Cluster;

const BLOCK_SIZE: u16 = 1 << (32 - Cluster::NODE_BLOCK_PREFIX);
/// The last offset in a node's address block that a task may use. The next one is the broadcast address.
const LAST_TASK_OFFSET: u16 = BLOCK_SIZE - 2;

/// Returns the number of nodes for which the pool has blocks. Block 0 is unused.
pub fn max_node_count(pool: Ipv4Net) -> u16 {
    let bits = Cluster::NODE_BLOCK_PREFIX.saturating_sub(pool.prefix_len()).min(12);
    (1u16 << bits) - 1
}

pub fn address_in_block(pool: Ipv4Net, index: u16, offset: u16) -> Ipv4Addr {
    let base = u32::from(pool.network());
    Ipv4Addr::from(base.wrapping_add(u32::from(index) * u32::from(BLOCK_SIZE) + u32::from(offset)))
}

/// Returns the offset of a task's address in the block of node `index`, or `None` if it is not a task address there.
pub(crate) fn offset_in_block(pool: Ipv4Net, index: u16, address_: Ipv4Addr) -> Option<u16> {
    let base = u32::from(address_in_block(pool, index, 0));
    let offset = u16::try_from(u32::from(address_).checked_sub(base)?).ok()?;
    (Cluster::FIRST_TASK_OFFSET..=LAST_TASK_OFFSET).contains(&offset).then_some(offset)
}

/// Returns the offset at which the search continues after `offset` was assigned.
pub fn next_offset(offset: u16) -> u16 {
    if offset >= LAST_TASK_OFFSET { Cluster::FIRST_TASK_OFFSET } else { offset + 1 }
}

/// Returns the first free address of node `index` from `start`, wrapping around. `None` if the block is full.
pub fn find_free_address(
    pool: Ipv4Net,
    index: u16,
    start: u16,
    taken: impl Fn(Ipv4Addr) -> bool,
) -> Option<(u16, Ipv4Addr)> {
    let start = start.clamp(Cluster::FIRST_TASK_OFFSET, LAST_TASK_OFFSET);
    (start..=LAST_TASK_OFFSET)
        .chain(Cluster::FIRST_TASK_OFFSET..start)
        .map(|offset| (offset, address_in_block(pool, index, offset)))
        .find(|(_, address)| !taken(*address))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_reused_only_after_the_whole_block() {
        let pool: Ipv4Net = "10.192.0.0/10".parse().unwrap();
        assert_eq!(max_node_count(pool), 4095);
        assert_eq!(address_in_block(pool, 1, 11), Ipv4Addr::new(10, 192, 4, 11));
        assert_eq!(
            find_free_address(pool, 1, LAST_TASK_OFFSET, |_| false),
            Some((LAST_TASK_OFFSET, Ipv4Addr::new(10, 192, 7, 254)))
        );
        assert_eq!(next_offset(LAST_TASK_OFFSET), Cluster::FIRST_TASK_OFFSET);
        let last = address_in_block(pool, 1, LAST_TASK_OFFSET);
        assert_eq!(
            find_free_address(pool, 1, LAST_TASK_OFFSET, |a| a == last).unwrap().0,
            Cluster::FIRST_TASK_OFFSET
        );
        assert_eq!(find_free_address(pool, 1, 0, |_| true), None);
        assert_eq!(offset_in_block(pool, 1, address_in_block(pool, 2, 11)), None);
        assert_eq!(offset_in_block(pool, 1, address_in_block(pool, 1, 5)), None);
    }
}
