//! The macros that turn the lists of fields and variants into implementations of `FormatGated`.

/// Implements `FormatGated` for structs. Every field must be listed, or the code does not compile.
macro_rules! structs {
    ($($type:ident { $($(#[since($since:literal, $name:literal $(, $is_new:ident)?)])? $field:ident),* })*) => {$(
        impl FormatGated for $type {
            fn strip_unsupported(&mut self, gate: &mut FormatGate) {
                let Self { $($field),* } = self;
                $(gate_field!(gate, $field $(, $since, $name $(, $is_new)?)?);)*
            }
        }
    )*};
}

/// Implements `FormatGated` for enums. Every variant and field must be listed, or the code does not compile.
macro_rules! enums {
    ($($type:ident { $(
        $(#[since($since:literal, $name:literal)])?
        $variant:ident
        $(($item:ident))?
        $({ $($(#[since($field_since:literal, $field_name:literal $(, $is_new:ident)?)])? $field:ident),* })?
    ),* })*) => {$(
        impl FormatGated for $type {
            #[allow(unused_variables, reason = "most variants are as old as the first format, and hold nothing")]
            fn strip_unsupported(&mut self, gate: &mut FormatGate) {
                match self {$(
                    Self::$variant $(($item))? $({ $($field),* })? => {
                        $(gate.check_variant($since, $name);)?
                        $($item.strip_unsupported(gate);)?
                        $($(gate_field!(gate, $field $(, $field_since, $field_name $(, $is_new)?)?);)*)?
                    }
                )*}
            }
        }
    )*};
}

macro_rules! gate_field {
    ($gate:ident, $field:ident) => {
        $field.strip_unsupported($gate)
    };
    ($gate:ident, $field:ident, $since:literal, $name:literal) => {
        $gate.check_field($since, $name, $field)
    };
    ($gate:ident, $field:ident, $since:literal, $name:literal, $is_new:ident) => {
        if $is_new($field) {
            $gate.check_variant($since, $name)
        }
    };
}

/// Implements `FormatGated` as a no-op for types that every state format supports in full.
macro_rules! plain {
    ($($type:ty),*) => {$(
        impl FormatGated for $type {
            fn strip_unsupported(&mut self, _: &mut FormatGate) {}
        }
    )*};
}
