//! Lets any number of tasks wait for a change of shared state.

use async_channel::{Receiver, Sender, bounded};
use skep_base::sync::Mutex;

/// Nothing is ever sent on the channel: closing it wakes every receiver.
#[derive(Debug)]
pub(super) struct Watch(Mutex<(Sender<()>, Receiver<()>)>);

impl Default for Watch {
    fn default() -> Self {
        Self(Mutex::new(bounded(1)))
    }
}

impl Watch {
    /// Wakes all waiting tasks. Call it after the state has changed.
    pub(super) fn notify(&self) {
        *self.0.lock() = bounded(1);
    }

    /// Completes when `condition` holds. Evaluates it now and after each notification.
    pub(super) async fn until(&self, condition: impl Fn() -> bool) {
        loop {
            let changed = self.0.lock().1.clone();
            if condition() {
                return;
            }
            while changed.recv().await.is_ok() {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::pin::pin;

    use smol::future::{block_on, poll_once};

    use super::*;

    #[test]
    fn each_waiter_completes_when_its_own_condition_holds() {
        let (watch, value) = (Watch::default(), Cell::new(0));
        let mut first = pin!(watch.until(|| value.get() >= 1));
        let mut second = pin!(watch.until(|| value.get() >= 2));
        assert_eq!(block_on(poll_once(&mut first)), None);
        assert_eq!(block_on(poll_once(&mut second)), None);
        value.set(1);
        watch.notify();
        assert_eq!(block_on(poll_once(&mut first)), Some(()));
        assert_eq!(block_on(poll_once(&mut second)), None);
        value.set(2);
        watch.notify();
        assert_eq!(block_on(poll_once(&mut second)), Some(()));
    }
}
