//! Display text for values that released clients print as JSON. Scripts match on the values, so only the labels may change.

use crate::v1;

impl v1::Problem {
    /// The problem's state, for display.
    pub fn label(&self) -> &str {
        state_label(&self.state)
    }
}

impl v1::Explanation {
    /// The verdict, for display. It can be the state of a problem.
    pub fn label(&self) -> &str {
        state_label(&self.verdict)
    }
}

impl v1::explanation::Fact {
    /// The fact's name, for display.
    pub fn label(&self) -> &str {
        match self.name.as_str() {
            "answers on" => "listens on",
            "ended" => "error",
            "managers say" => "note",
            "needs" => "depends on",
            "runs where" => "constraints",
            "says" => "message",
            name => name,
        }
    }
}

fn state_label(state: &str) -> &str {
    match state {
        "certificate ends" => "certificate expiring",
        "copy is behind" => "warm copy lagging",
        "manager lost" => "manager unreachable",
        "no new backup" => "no recent backup",
        "not all known" => "waiting for nodes",
        "rotation stands still" => "CA rotation stalled",
        "shares a port" => "port conflict",
        "silent" => "not responding",
        "two managers" => "only two managers",
        "upgrade stands still" => "upgrade incomplete",
        state => state,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_values_get_labels_and_other_values_are_shown_unchanged() {
        let problem = |state: &str| v1::Problem { state: state.to_owned(), ..Default::default() };
        assert_eq!(problem("silent").label(), "not responding");
        assert_eq!(problem("down").label(), "down");
        let fact = |name: &str| v1::explanation::Fact { name: name.to_owned(), ..Default::default() };
        assert_eq!(fact("runs where").label(), "constraints");
        assert_eq!(fact("shop_web").label(), "shop_web");
    }
}
