//! `/debug/pprof/`: a CPU profile for `go tool pprof`.
//!
//! The kernel sends `SIGPROF` to whichever thread uses the CPU, so this needs no privilege and
//! works in the unit's sandbox.

mod format;

use std::io;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Duration;

use http::header::{CONTENT_DISPOSITION, HeaderValue};
use http::{StatusCode, Uri};
use tokio::sync::oneshot;

use etcd_platform::net::response::{HttpResponse, PLAIN_TEXT, error, ok, query_values};

/// The sampling rate of Go's profiler.
const SAMPLES_PER_SECOND: i32 = 100;
const SECONDS_DEFAULT: u64 = 30;
const SECONDS_MAX: u64 = 600;
/// The unwinder must not interrupt itself or the loader, and some kernels describe the frames of
/// the vDSO wrongly. Samples in the C library are kept, because they stand for the time in system
/// calls.
const NOT_SAMPLED: [&str; 3] = ["libgcc", "ld-linux", "vdso"];

const INDEX: &str = "profile?seconds=30: a CPU profile for go tool pprof\n";

#[derive(Debug, thiserror::Error)]
enum ProfileError {
    #[error("cpu profiling already in use")]
    InUse,
    #[error("the profiler needs a writable directory in TMPDIR or /tmp, and then a restart")]
    NoTemporaryFile,
    #[error("cancelled")]
    Cancelled,
    #[error(transparent)]
    Profiler(pprof::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl From<pprof::Error> for ProfileError {
    fn from(error: pprof::Error) -> Self {
        match error {
            pprof::Error::Running => Self::InUse,
            pprof::Error::CreatingError => Self::NoTemporaryFile,
            other => Self::Profiler(other),
        }
    }
}

/// Serves everything below `/debug/pprof/`.
pub async fn profiles(uri: &Uri) -> HttpResponse {
    match uri.path() {
        "/debug/pprof/" => ok(PLAIN_TEXT, INDEX),
        "/debug/pprof/profile" => cpu(uri).await,
        _ => error(
            StatusCode::NOT_IMPLEMENTED,
            "etcd: this profile describes Go's runtime, which this server does not have. /debug/pprof/profile has the CPU \
             time, /metrics the memory and the number of tasks",
        ),
    }
}

async fn cpu(uri: &Uri) -> HttpResponse {
    let seconds = match query_values(uri, "seconds").first().map(|it| it.parse()) {
        None | Some(Ok(0)) => SECONDS_DEFAULT,
        Some(Ok(seconds @ ..=SECONDS_MAX)) => seconds,
        Some(_) => {
            let text = format!("etcd: seconds must be a whole number from 1 to {SECONDS_MAX}");
            return error(StatusCode::BAD_REQUEST, text);
        }
    };
    // Dropped with this future, which ends the profile of a client that has left.
    let (_waiting, cancelled) = channel();
    let (response, recorded) = oneshot::channel();
    let record = move || drop(response.send(record(Duration::from_secs(seconds), &cancelled)));
    // Resolving symbols takes too long for the runtime's threads.
    let recorded = match std::thread::Builder::new()
        .name("profile".to_owned())
        .spawn(record)
    {
        Ok(_) => recorded.await.unwrap_or(Err(ProfileError::Cancelled)),
        Err(error) => Err(etcd_base::threads::cannot_start(error).into()),
    };
    match recorded {
        Ok(profile) => {
            let mut response = ok(
                HeaderValue::from_static("application/octet-stream"),
                profile,
            );
            let name = HeaderValue::from_static("attachment; filename=\"profile\"");
            response.headers_mut().insert(CONTENT_DISPOSITION, name);
            response
        }
        Err(reason) => error(
            StatusCode::INTERNAL_SERVER_ERROR,
            format!("Could not enable CPU profiling: {reason}"),
        ),
    }
}

fn record(duration: Duration, cancelled: &Receiver<()>) -> Result<Vec<u8>, ProfileError> {
    let builder = pprof::ProfilerGuardBuilder::default().frequency(SAMPLES_PER_SECOND);
    let profiler = builder.blocklist(&NOT_SAMPLED).build()?;
    if cancelled.recv_timeout(duration) != Err(RecvTimeoutError::Timeout) {
        return Err(ProfileError::Cancelled);
    }
    let report = profiler.report().build()?;
    drop(profiler);
    Ok(format::encode(&report)?)
}
