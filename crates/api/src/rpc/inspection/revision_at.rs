//! `Inspection/RevisionAt` and `ChangeTimes`: feed a [`RevisionSearch`] from history and log, in
//! steps on the threads for long reads.

use std::sync::Arc;
use std::time::Duration;

use tonic::Status;

use super::revision_search::RevisionSearch;
use crate::rpc::revision_times::RevisionTime;
use crate::rpc::sampler;
use crate::rpc::services::Services;
use crate::rpc::status;
use etcd_base::pb::inspectpb::{
    ChangeTimesRequest, ChangeTimesResponse, KeySpan, RevisionAtRequest, RevisionAtResponse,
};
use etcd_core::auth::{Access, Caller, Right};
use etcd_core::machine::{Published, Request};
use etcd_http::grpc::Context;
use etcd_member::node::LongRead;

/// Number of spans in a request.
const SPANS_MAX: usize = 1024;
/// Size of the entries read in one step.
const STEP_BYTES: usize = 1 << 20;
/// A follower may apply entries before they are in its own log files: how long and how often to
/// wait for them.
const LOG_PAUSE: Duration = Duration::from_millis(20);
const LOG_PAUSES_MAX: u32 = 50;

impl Services {
    pub(in crate::rpc) async fn revision_at(
        &self,
        context: &Context,
        request: RevisionAtRequest,
    ) -> Result<RevisionAtResponse, Status> {
        self.admit_learner(context)?;
        let caller = self.caller(context).await?;
        if !(1..=SPANS_MAX).contains(&request.spans.len()) {
            return Err(Status::invalid_argument(format!(
                "etcdserver: specify between 1 and {SPANS_MAX} keys or ranges"
            )));
        }
        let (read, view, marks) = self.begin_search(context, &caller, &request.spans).await?;
        let search = RevisionSearch::new(view.mvcc.clone(), request, &marks).map_err(status::of)?;
        let search = self.feed(&read, search, &view).await?;
        let response = read
            .step(move |_| search.finish())
            .await?
            .map_err(status::of)?;
        let header = self.header_at(view.mvcc.revision());
        Ok(RevisionAtResponse { header, ..response })
    }

    pub(in crate::rpc) async fn change_times(
        &self,
        context: &Context,
        request: ChangeTimesRequest,
    ) -> Result<ChangeTimesResponse, Status> {
        self.admit_learner(context)?;
        let caller = self.caller(context).await?;
        let spans = vec![KeySpan {
            key: request.key,
            range_end: request.range_end,
        }];
        let (read, view, marks) = self.begin_search(context, &caller, &spans).await?;
        let search =
            RevisionSearch::from_revision(view.mvcc.clone(), spans, request.start_revision, &marks);
        let search = self.feed(&read, search, &view).await?;
        // Other users cannot list the names of users either.
        let names_users = view.auth.check_right(&caller, Right::Root).is_ok();
        let response = read.step(move |_| search.times(names_users)).await?;
        let header = self.header_at(view.mvcc.revision());
        Ok(ChangeTimesResponse { header, ..response })
    }

    /// Returns the current state, and the revision timestamps up to it.
    async fn begin_search(
        &self,
        context: &Context,
        caller: &Caller,
        spans: &[KeySpan],
    ) -> Result<(LongRead, Arc<Published>, Vec<RevisionTime>), Status> {
        // A member that lags would take its own past for the present.
        self.node.read_index().await?;
        let mut marks = self.sampler.marks();
        let view = self.node.view();
        marks.push(sampler::present(&view));
        for span in spans {
            view.auth
                .check(caller, Access::Read, &span.key, &span.range_end)
                .map_err(status::of)?;
        }
        Ok((self.node.begin_read(&context.meter).await?, view, marks))
    }

    async fn feed(
        &self,
        read: &LongRead,
        mut search: RevisionSearch,
        view: &Published,
    ) -> Result<RevisionSearch, Status> {
        let mut has_more = Ok(true);
        while has_more.map_err(status::of)? {
            (has_more, search) = read.step(move |_| (search.read_history(), search)).await?;
        }
        let applied = (view.applied_index, view.applied_term);
        self.search_log(read, search, applied).await
    }

    /// Feeds the entries that the search asks for, as far as the log still has them.
    async fn search_log(
        &self,
        read: &LongRead,
        mut search: RevisionSearch,
        applied: (u64, u64),
    ) -> Result<RevisionSearch, Status> {
        let Some(first_index) = search.next_index() else {
            return Ok(search);
        };
        let mut log = self.node.follow_log(first_index);
        let mut pauses = 0;
        while search.next_index().is_some() && pauses < LOG_PAUSES_MAX {
            let step = read.step(move |_| {
                let entries = log.read(applied, STEP_BYTES);
                for entry in entries.iter().flatten().flatten() {
                    search.read_entry(Request::of_entry(entry));
                }
                (entries, log, search)
            });
            let entries;
            (entries, log, search) = step.await?;
            match entries.map_err(|error| status::failed(&error))? {
                None => break,
                Some(entries) if entries.is_empty() => {
                    pauses += 1;
                    tokio::time::sleep(LOG_PAUSE).await;
                }
                Some(_) => {}
            }
        }
        Ok(search)
    }
}
