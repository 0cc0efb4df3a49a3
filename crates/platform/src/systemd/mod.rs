//! Communication with the service manager.
//!
//! [`Notifier`] sends state notifications and does nothing without a manager. `Watchdog` decides
//! from progress counters whether the process may report that it is alive; it is a pure function,
//! and [`feed_watchdog`] is the loop around it. [`StatusText`] formats the status line of
//! `systemctl status`, with the most urgent problem. [`inherited_sockets`] adopts the
//! listening sockets of a socket unit.
//!
//! The watchdog is not fed by a thread of its own, because that would succeed whatever happens to
//! the others. It is only fed while raft, apply and log writes make progress.
//!
//! Deliberately absent: the journal (module `logging`); clearing environment variables, which is
//! unsafe once threads are running; the file descriptor store, which would keep the port open for a
//! member that does not return.

mod notify;
mod reload;
mod sockets;
mod status;
mod watchdog;

pub use notify::Notifier;
pub use reload::ReloadFiles;
pub use sockets::{InheritedListener, inherited_sockets, sockets_named};
pub use status::{
    IN_THE_JOURNAL, STATUS_WORDS_MAX, StatusText, exit_status, human_bytes, summary, word_count,
};
pub use watchdog::{Progress, feed_watchdog, feed_watchdog_while_running};
