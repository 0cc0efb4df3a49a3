//! Passes responses from the apply thread to the runtime, in which their callers wait.

use tokio::sync::mpsc::UnboundedReceiver;

use crate::node::messages::Responses;

/// Delivers responses to their callers until the sender is gone. A single task that wakes all
/// others from within the runtime is cheaper than waking each from the apply thread, and all
/// callers become ready before the connections they belong to.
pub(crate) async fn deliver(mut batches: UnboundedReceiver<Responses>) {
    while let Some(batch) = batches.recv().await {
        respond(batch);
    }
}

pub(crate) fn respond(batch: Responses) {
    for (responder, response) in batch {
        // The caller may have gone.
        let _ = responder.send(response);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::sync::{mpsc, oneshot};

    use super::*;
    use crate::node::error::NodeError;

    #[tokio::test]
    async fn every_response_arrives_and_the_end_is_detected() {
        const THREAD_RESPONSES: usize = 20_000;
        let (sender, receiver) = mpsc::unbounded_channel();
        let delivery = tokio::spawn(deliver(receiver));
        let (responses, received): (Vec<_>, Vec<_>) =
            (0..THREAD_RESPONSES).map(|_| oneshot::channel()).unzip();
        let thread = std::thread::spawn(move || {
            for (number, responder) in responses.into_iter().enumerate() {
                assert!(
                    sender
                        .send(vec![(responder, Err(NodeError::Stopped))])
                        .is_ok()
                );
                if number % 1000 == 0 {
                    std::thread::sleep(Duration::from_millis(1));
                }
            }
        });
        for response in received {
            assert!(matches!(response.await, Ok(Err(NodeError::Stopped))));
        }
        thread.join().unwrap();
        delivery.await.unwrap();
    }
}
