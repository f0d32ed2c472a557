//! A finished rule, and the instructions that restrict it to one IP family.

use super::expression::{self as make, Compare, Expression, Meta, Protocol, Register, reject, reject_ipv4};
use crate::netlink::KernelFeature;

/// A rule with its text in the language of `nft`, for errors and dumps.
#[derive(Debug, Clone)]
pub struct Rule {
    pub text: String,
    pub expressions: Vec<Expression>,
}

impl Rule {
    /// The feature that is likeliest to be missing if the kernel refuses this rule in a chain that needs `of_chain`.
    pub(super) fn needs(&self, of_chain: Option<KernelFeature>) -> Option<KernelFeature> {
        self.expressions.iter().filter_map(|expression| expression.needs).chain(of_chain).min()
    }

    pub(super) fn is_for_ipv6(&self) -> bool {
        self.expressions.windows(2).any(|pair| *pair == is_ipv6())
    }

    /// The same for a table that sees IPv4 alone. There, `nft` 1.0.6 aborts over a question for the family.
    pub(super) fn plain_ipv4(&self) -> Self {
        let mut expressions = Vec::with_capacity(self.expressions.len());
        let mut left = &self.expressions[..];
        while let Some((next, after)) = left.split_first() {
            if let Some(after) = left.strip_prefix(&is_ipv4()) {
                left = after;
                continue;
            }
            expressions.push(if *next == reject() { reject_ipv4() } else { next.clone() });
            left = after;
        }
        Self { text: self.text.clone(), expressions }
    }
}

/// Addresses are where IPv4 has them only in IPv4 packets.
pub(super) fn is_ipv4() -> [Expression; 2] {
    is_of(Protocol::Ipv4)
}

pub(super) fn is_ipv6() -> [Expression; 2] {
    is_of(Protocol::Ipv6)
}

fn is_of(family: Protocol) -> [Expression; 2] {
    let register = Register(0);
    [make::meta(Meta::Family, register), make::compare(Compare::Equal, register, &[family as u8])]
}
