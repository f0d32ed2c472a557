//! Walks a replicated value and removes the parts that an older state format does not support.

use std::collections::BTreeMap;
use std::sync::Arc;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GatedFeature {
    pub min_format: u32,
    /// The name that operators know the feature by, e.g. a command-line flag.
    pub name: &'static str,
}

/// A replicated value that can be reduced to what an older state format supports.
pub trait FormatGated {
    /// Removes the parts that `gate.format` does not support, and records them in `gate`.
    fn strip_unsupported(&mut self, gate: &mut FormatGate);
}

/// The target state format, and the features that were removed because that format does not support them.
pub struct FormatGate {
    format: u32,
    pub(super) stripped_features: Vec<GatedFeature>,
    /// Whether an unsupported part cannot be removed by itself, so that the whole action must be omitted.
    omit_action: bool,
}

/// Removes the parts that `format` does not support, and returns the features that were removed.
pub fn strip_unsupported(value: &mut impl FormatGated, format: u32) -> Vec<GatedFeature> {
    let mut gate = FormatGate::new(format);
    value.strip_unsupported(&mut gate);
    gate.stripped_features
}

impl FormatGate {
    pub(super) fn new(format: u32) -> Self {
        Self { format, stripped_features: Vec::new(), omit_action: false }
    }

    /// Strips an action, and returns whether the rest of it can be kept.
    pub(super) fn retains(&mut self, action: &mut impl FormatGated) -> bool {
        self.omit_action = false;
        action.strip_unsupported(self);
        !self.omit_action
    }
}

#[allow(dead_code, reason = "only `#[since]` marks call these, and a format may have none")]
impl FormatGate {
    pub(super) fn check_field<T: FormatGated + Default + PartialEq>(
        &mut self,
        min_format: u32,
        name: &'static str,
        value: &mut T,
    ) {
        value.strip_unsupported(self);
        if min_format > self.format && *value != T::default() {
            *value = T::default();
            self.stripped_features.extend((!name.is_empty()).then_some(GatedFeature { min_format, name }));
        }
    }

    pub(super) fn check_variant(&mut self, min_format: u32, name: &'static str) {
        if min_format > self.format {
            self.omit_action = true;
            self.stripped_features.push(GatedFeature { min_format, name });
        }
    }
}

impl<T: FormatGated> FormatGated for Option<T> {
    fn strip_unsupported(&mut self, gate: &mut FormatGate) {
        self.iter_mut().for_each(|item| item.strip_unsupported(gate));
    }
}

impl<T: FormatGated> FormatGated for Vec<T> {
    fn strip_unsupported(&mut self, gate: &mut FormatGate) {
        self.iter_mut().for_each(|item| item.strip_unsupported(gate));
    }
}

impl<K, V: FormatGated> FormatGated for BTreeMap<K, V> {
    fn strip_unsupported(&mut self, gate: &mut FormatGate) {
        self.values_mut().for_each(|item| item.strip_unsupported(gate));
    }
}

impl<A: FormatGated, B: FormatGated> FormatGated for (A, B) {
    fn strip_unsupported(&mut self, gate: &mut FormatGate) {
        self.0.strip_unsupported(gate);
        self.1.strip_unsupported(gate);
    }
}

impl<T: FormatGated> FormatGated for Box<T> {
    fn strip_unsupported(&mut self, gate: &mut FormatGate) {
        (**self).strip_unsupported(gate);
    }
}

impl<T: FormatGated + Clone> FormatGated for Arc<T> {
    fn strip_unsupported(&mut self, gate: &mut FormatGate) {
        Self::make_mut(self).strip_unsupported(gate);
    }
}
