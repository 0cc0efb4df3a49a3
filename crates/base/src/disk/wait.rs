//! Lets a thread that serves many callers hand them to another one while it waits for the disk.

use std::cell::RefCell;

type Handler = Box<dyn Fn(&mut dyn FnMut())>;

thread_local! {
    static HANDLER: RefCell<Option<Handler>> = const { RefCell::new(None) };
}

/// From now on, this thread passes each read that misses the page cache to `handler`, which must
/// run it.
pub fn set_wait_handler(handler: impl Fn(&mut dyn FnMut()) + 'static) {
    HANDLER.set(Some(Box::new(handler)));
}

/// Runs a read that is known to wait for the disk.
pub fn wait_for_disk<R>(mut read: impl FnMut() -> R) -> R {
    let mut result = None;
    HANDLER.with_borrow(|handler| {
        if let Some(handler) = handler {
            handler(&mut || result = Some(read()));
        }
    });
    result.unwrap_or_else(read)
}
