//! Which mutating webhooks or policies run a second time.

/// The reinvocation state of one plugin's webhooks or policies during one request. Keys identify them within the plugin.
///
/// If any of them changes the object, the whole mutating phase runs once more. In that round, those with `reinvocationPolicy: IfNeeded` run
/// again if the object has changed since they ran.
#[derive(Debug, Default)]
pub struct Reinvocation {
    round: u8,
    /// Those that ask for reinvocation and have seen the current object.
    current: Vec<String>,
    /// Those that ask for reinvocation and have not.
    due: Vec<String>,
    has_changed: bool,
}

impl Reinvocation {
    /// 0, or 1 during reinvocation.
    pub fn round(&self) -> u8 {
        self.round
    }

    /// Whether a webhook or policy that matches the request runs in this round.
    pub fn is_due(&self, key: &str) -> bool {
        self.round == 0 || self.due.iter().any(|due| due == key)
    }

    /// Records that the object has changed. Call it before [`Self::ran_if_needed`] for the one that changed it.
    pub fn object_changed(&mut self) {
        self.has_changed = true;
        self.due.append(&mut self.current);
    }

    /// Records that a webhook or policy with `reinvocationPolicy: IfNeeded` has run.
    pub fn ran_if_needed(&mut self, key: &str) {
        self.current.push(key.to_owned());
    }

    /// Whether the object has changed, so that a second round is needed.
    pub fn has_changed(&self) -> bool {
        self.has_changed
    }

    /// Whether a change by another plugin would make anything due.
    pub fn watches_for_changes(&self) -> bool {
        !self.current.is_empty()
    }

    /// Starts the second round.
    pub fn start_second_round(&mut self) {
        self.round = 1;
    }
}
