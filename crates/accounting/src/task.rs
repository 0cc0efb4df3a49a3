//! Cancels the task of a call or a connection from outside.
//!
//! hyper does not poll a response while its client does not read, so only dropping the task resets
//! the stream.

use std::cell::OnceCell;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use futures_util::task::AtomicWaker;

tokio::task_local! {
    /// Set on first use, so that ordinary calls allocate nothing.
    static CURRENT: OnceCell<TaskHandle>;
}

#[derive(Clone, Debug, Default)]
pub(super) struct TaskHandle(Arc<(AtomicBool, AtomicWaker)>);

impl TaskHandle {
    /// `None` outside of [`cancellable`].
    pub(super) fn current() -> Option<Self> {
        CURRENT
            .try_with(|current| current.get_or_init(Self::default).clone())
            .ok()
    }

    pub(super) fn cancel(&self) {
        let (is_cancelled, waker) = &*self.0;
        is_cancelled.store(true, Ordering::Release);
        waker.wake();
    }

    fn is_cancelled(&self, context: &Context<'_>) -> bool {
        let (is_cancelled, waker) = &*self.0;
        waker.register(context.waker());
        is_cancelled.load(Ordering::Acquire)
    }
}

/// Wraps the future of a task, which ends if the memory that it reserves is reclaimed.
pub fn cancellable<F: Future>(future: F) -> impl Future<Output = ()> {
    CURRENT.scope(OnceCell::new(), Cancellable { future })
}

pin_project_lite::pin_project! {
    struct Cancellable<F> {
        #[pin]
        future: F,
    }
}

impl<F: Future> Future for Cancellable<F> {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let has_ended = self.project().future.poll(context).is_ready()
            || CURRENT.with(|current| current.get().is_some_and(|task| task.is_cancelled(context)));
        if has_ended {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }
}
