//! Decides which of a pod's rejections are written as events. As in upstream's event series, the same one is written twice, then rarely.

use std::time::{Duration, Instant};

/// How often an unchanged rejection is written again. It is less than the hour after which an event expires.
const REFRESH_INTERVAL: Duration = Duration::from_mins(30);

pub(super) struct EventSeries {
    message: String,
    /// Whether the next repeat is written at once.
    is_new: bool,
    unwritten: u32,
    written: Instant,
}

impl EventSeries {
    /// Counts a rejection, and returns how many to write now. `is_reported` tells that the pod's condition has this message already.
    pub(super) fn record(series: &mut Option<Self>, message: &str, is_reported: bool, now: Instant) -> u32 {
        let Some(known) = series.as_mut().filter(|known| known.message == message) else {
            // An earlier leader has written the event.
            let is_inherited = series.is_none() && is_reported;
            *series = Some(Self { message: message.to_owned(), is_new: !is_inherited, unwritten: 0, written: now });
            return u32::from(!is_inherited);
        };
        known.unwritten += 1;
        if !known.is_new && now < known.written + REFRESH_INTERVAL {
            return 0;
        }
        (known.is_new, known.written) = (false, now);
        std::mem::take(&mut known.unwritten)
    }
}
