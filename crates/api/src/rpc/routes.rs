//! Maps request paths to methods.

use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use hashbrown::{HashMap, HashSet};
use http::{HeaderMap, Request, Response, Version};
use http_body::Body;

use super::drill;
use super::listing::listed;
use super::services::{Hooks, Limits, ResponseSizes, Services};
use super::slow::{self, Slow};
use etcd_core::auth::Right;
use etcd_http::grpc::{
    Call, Context, GrpcBody, Method, reject, server_stream, stream, unary, unknown_method,
};
use etcd_member::node::{Connection, Meter, NodeHandle, UNCOUNTED_BYTES_MAX};
use etcd_member::status::unsupported_for_learner;
use etcd_platform::metrics;

type Running = Pin<Box<dyn Future<Output = Response<GrpcBody>> + Send>>;

/// Passes each call to its method of the gRPC services. Cheap to clone.
#[derive(Clone)]
pub struct Router {
    pub(super) services: Arc<Services>,
    routes: Arc<Routes>,
}

struct Routes {
    methods: HashMap<&'static str, (Rpc, Method)>,
    services: HashSet<&'static str>,
}

/// Serves a unary call that only voters serve. `$sizes` measures it for the log of slow calls.
macro_rules! unary {
    ($services:ident $slow:ident $call:ident, $handler:ident) => {
        unary!($services $slow $call, $handler, slow::other)
    };
    ($services:ident $slow:ident $call:ident, $handler:ident, $sizes:path) => {
        admitting!($services $slow $call, $handler, $sizes, check_call)
    };
}

/// [`unary!`] for handlers that admit calls themselves, because learners serve some or all of them.
macro_rules! admitting {
    ($services:ident $slow:ident $call:ident, $handler:ident, $sizes:path $(, $check_call:ident)?) => {
        serve!($services $call, $handler, [$($check_call)?], move |context, took, request, response| {
            $slow.log(context, took, request, response, $sizes);
        })
    };
}

/// [`admitting!`] for a call that changes nothing, and whose response can be large.
macro_rules! listing {
    ($services:ident $slow:ident $call:ident, $handler:ident $(, $check_call:ident)?) => {
        serve!($services $call, $handler listed, [$($check_call)?], move |context, took, request, response| {
            $slow.log(context, took, request, response, slow::other);
        })
    };
}

/// Calls a handler, directly or through a function that may call it again.
macro_rules! handle {
    ($services:ident $context:ident $request:ident $handler:ident) => {
        $services.$handler($context, $request)
    };
    ($services:ident $context:ident $request:ident $handler:ident $through:ident) => {
        $through(&$context.meter, $request, |it| {
            $services.$handler($context, it)
        })
    };
}

/// Serves a unary call that an archiver repeats all day, also at learners. It is neither logged nor
/// counted as a client request.
macro_rules! periodic {
    ($services:ident $slow:ident $call:ident, $handler:ident) => {
        serve!($services $call, $handler, [], |_, _, _, _| {})
    };
}

/// Runs the handler of a unary call, and audits it.
macro_rules! serve {
    ($services:ident $call:ident, $handler:ident $($through:ident)?, [$($check_call:ident)?], $log:expr) => {{
        let identifier = $services.clone();
        Box::pin(unary(
            $call,
            move |context| identifier.identify_early(context),
            async move |context: &Context, request| {
                let (auditing, request) = $services.begin_audit(context, request);
                $(if let Err(status) = $services.$check_call(context) {
                    $services.end_audit(context, auditing, Err::<&(), _>(&status));
                    return Err(status);
                })?
                let result = handle!($services context request $handler $($through)?).await;
                $services.end_audit(context, auditing, result.as_ref());
                result
            },
            $log,
        ))
    }};
}

/// Serves a call with one request and any number of responses, until `$guard` ends it.
macro_rules! server_stream {
    ($services:ident $slow:ident $call:ident, $handler:ident, $guard:ident, audits_itself) => {{
        let guard = $services.$guard(&$call.context.headers);
        Box::pin(server_stream(
            $call,
            guard,
            async move |context: &Context, request| $services.$handler(context, request).await,
        ))
    }};
    ($services:ident $slow:ident $call:ident, $handler:ident, $guard:ident) => {{
        let guard = $services.$guard(&$call.context.headers);
        Box::pin(server_stream(
            $call,
            guard,
            async move |context: &Context, request| {
                let (auditing, request) = $services.begin_audit(context, request);
                let result = $services.$handler(context, request).await;
                $services.end_audit(context, auditing, result.as_ref().map(|_| &()));
                result
            },
        ))
    }};
}

/// Serves a call with any number of requests and responses, until `$guard` ends it.
macro_rules! stream {
    ($services:ident $slow:ident $call:ident, $handler:ident, $guard:ident) => {{
        let guard = $services.$guard(&$call.context.headers);
        let response = stream($call, guard, |context, requests| {
            $services.$handler(context, requests)
        });
        Box::pin(std::future::ready(response))
    }};
}

/// The name of an rpc in its service, if it differs from the one in [`Rpc`].
macro_rules! name {
    ($rpc:ident) => {
        stringify!($rpc)
    };
    ($rpc:ident $name:literal) => {
        $name
    };
}

macro_rules! rpcs {
    ($($service:literal { $($rpc:ident $($name:literal)? $right:ident $serve:ident($($how:tt)+);)+ })+) => {
        #[derive(Clone, Copy)]
        pub(super) enum Rpc { $($($rpc,)+)+ }

        pub(super) const RPCS: &[(&str, &str, Rpc, Right)] = &[$($(
            ($service, concat!("/", $service, "/", name!($rpc $($name)?)), Rpc::$rpc, Right::$right),
        )+)+];

        impl Router {
            fn run<B>(&self, rpc: Rpc, call: Call<B>) -> Running
            where
                B: Body<Data = Bytes> + Unpin + Send + 'static,
            {
                let services = self.services.clone();
                let slow = Slow {
                    services: services.clone(),
                    path: call.method.path,
                };
                match rpc {
                    $($(Rpc::$rpc => $serve!(services slow call, $($how)+),)+)+
                }
            }
        }
    };
}

// All methods, each with what it requires of its callers and the handler that serves it.
rpcs! {
    "etcdserverpb.KV" {
        Range Named admitting(range, slow::range);
        RangeStream Named server_stream(range_stream, leader_guard);
        Put Named unary(put, slow::put);
        DeleteRange Named unary(delete_range, slow::delete_range);
        Txn Named admitting(txn, slow::txn);
        Compact Root unary(compact);
    }
    "etcdserverpb.Watch" {
        Watch Named stream(watch, endless_guard);
    }
    "etcdserverpb.Lease" {
        LeaseGrant User unary(lease_grant);
        LeaseRevoke User unary(lease_revoke);
        LeaseKeepAlive User stream(lease_keep_alive, renewal_guard);
        LeaseTimeToLive User listing(lease_time_to_live, check_call);
        LeaseLeases User listing(lease_leases, check_call);
    }
    "etcdserverpb.Cluster" {
        MemberList User admitting(member_list, slow::other, admit_replica);
        MemberAdd Root unary(member_add);
        MemberRemove Root unary(member_remove);
        MemberUpdate Root unary(member_update);
        MemberPromote Root unary(member_promote);
    }
    "etcdserverpb.Maintenance" {
        Alarm User admitting(alarm, slow::other);
        Status User admitting(status, slow::other);
        Defragment Root unary(defragment);
        Hash Root unary(hash);
        // Unlike in etcd, a learner serves this: the archiver of a standby needs the hash.
        HashKv "HashKV" Root admitting(hash_kv, slow::other, admit_learner);
        Snapshot Root server_stream(snapshot, leader_guard);
        MoveLeader Root unary(move_leader);
        Downgrade Root unary(downgrade);
    }
    "etcdserverpb.Auth" {
        Authenticate Nothing admitting(authenticate, slow::other, admit_replica);
        AuthStatus Named unary(auth_status);
        UserGet Named listing(user_get, check_call);
        RoleGet Named listing(role_get, check_call);
        AuthEnable Root unary(auth_enable);
        AuthDisable Root unary(auth_disable);
        UserAdd Root unary(user_add);
        UserList Root listing(user_list, check_call);
        UserDelete Root unary(user_delete);
        UserChangePassword Root unary(user_change_password);
        UserGrantRole Root unary(user_grant_role);
        UserRevokeRole Root unary(user_revoke_role);
        RoleAdd Root unary(role_add);
        RoleList Root listing(role_list, check_call);
        RoleDelete Root unary(role_delete);
        RoleGrantPermission Root unary(role_grant_permission);
        RoleRevokePermission Root unary(role_revoke_permission);
    }
    "v3lockpb.Lock" {
        Lock Named unary(lock);
        Unlock Named unary(unlock);
    }
    "v3electionpb.Election" {
        Campaign Named unary(campaign);
        Proclaim Named unary(proclaim);
        Leader Named listing(leader, check_call);
        Observe Named server_stream(observe, endless_guard, audits_itself);
        Resign Named unary(resign);
    }
    "inspectpb.Inspection" {
        Usage Named listing(usage);
        Level Named listing(level);
        Search Named listing(search);
        History Named listing(history);
        RevisionAt Named listing(revision_at);
        ChangeTimes Named listing(change_times);
        Space Named admitting(space, slow::other);
        Session Named admitting(session, slow::other);
        Logout User admitting(logout, slow::other);
        Explain Named admitting(explain, slow::other);
        Leases User listing(leases, check_call);
        Overview User admitting(overview, slow::other);
        Samples User admitting(samples, slow::other);
        Backups User admitting(backups, slow::other);
        Clients Root admitting(clients, slow::other);
        Quotas Named listing(quotas);
        Scrub Root admitting(scrub, slow::other);
        Hosts User admitting(hosts, slow::other);
        Settings Named admitting(settings, slow::other);
    }
    "archivepb.Archive" {
        Follow Root server_stream(follow, endless_guard);
        Barrier Root periodic(barrier);
        Report Root periodic(report_backup);
    }
    "grpc.health.v1.Health" {
        HealthCheck "Check" Nothing admitting(health_check, slow::other, admit_replica);
        HealthList "List" Nothing admitting(health_list, slow::other, admit_replica);
        HealthWatch "Watch" Nothing server_stream(health_watch, endless_guard);
    }
}

fn head_bytes(headers: &HeaderMap) -> usize {
    let sizes = headers
        .iter()
        .map(|(name, value)| name.as_str().len() + value.len());
    sizes.sum()
}

impl Router {
    pub fn new(node: NodeHandle, limits: Limits, hooks: Hooks) -> Self {
        Self::with_sizes(node, limits, ResponseSizes::PRODUCTION, hooks)
    }

    pub(crate) fn with_sizes(
        node: NodeHandle,
        limits: Limits,
        sizes: ResponseSizes,
        hooks: Hooks,
    ) -> Self {
        let receive_bytes_max = limits.message_bytes_max();
        let counters = &metrics::global().grpc;
        let methods = RPCS.iter().filter_map(|(_, path, rpc, right)| {
            let method = Method {
                path,
                counters: counters.method(path)?,
                receive_bytes_max,
                items_max: limits.items_max(),
                right: *right,
            };
            Some((*path, (*rpc, method)))
        });
        let services = RPCS.iter().map(|(service, ..)| *service).collect();
        let routes = Routes {
            methods: methods.collect(),
            services,
        };
        Self {
            services: Arc::new(Services::new(node, limits, sizes, hooks)),
            routes: Arc::new(routes),
        }
    }

    #[cfg(test)]
    pub(crate) fn with_hooks(&self, hooks: Hooks) -> Self {
        let Services {
            node,
            limits,
            sizes,
            ..
        } = &*self.services;
        Self::with_sizes(node.clone(), limits.clone(), *sizes, hooks)
    }

    /// The paths of all methods.
    pub fn paths() -> Vec<&'static str> {
        RPCS.iter().map(|(_, path, ..)| *path).collect()
    }

    /// Samples metrics and revision timestamps for the console every few seconds, until streams
    /// end.
    pub async fn run_sampler(self, member_dir: PathBuf) {
        let Services {
            sampler,
            node,
            streams_end,
            ..
        } = &*self.services;
        sampler.run(node, &member_dir, streams_end).await;
    }

    /// Maximum size of a request message.
    pub fn message_bytes_max(&self) -> usize {
        self.services.limits.message_bytes_max()
    }

    /// Handles an HTTP/2 request. `common_name` is that of the client's
    /// certificate, if it identifies a user.
    pub fn call<B>(
        &self,
        connection: Connection,
        common_name: Option<Arc<str>>,
        request: Request<B>,
    ) -> Running
    where
        B: Body<Data = Bytes> + Unpin + Send + 'static,
    {
        match self.routes.methods.get(request.uri().path()).copied() {
            Some((rpc, method)) => {
                // The JSON API's calls are made up here, and never came over HTTP/2.
                if self.services.node.identity().cluster_id.is_drill()
                    && !matches!(rpc, Rpc::Status)
                    && !drill::admits(&connection, request.version() != Version::HTTP_2)
                {
                    // With a standby's error, production's clients act as before the drill.
                    return Box::pin(std::future::ready(reject(unsupported_for_learner())));
                }
                match Call::begin(request, connection.address(), common_name.clone(), method) {
                    Ok(call) => {
                        let is_endless = matches!(
                            rpc,
                            Rpc::Watch
                                | Rpc::LeaseKeepAlive
                                | Rpc::Observe
                                | Rpc::Follow
                                | Rpc::HealthWatch
                        );
                        let meter = Meter::new(
                            self.services.node.clients(),
                            method.path,
                            is_endless,
                            connection,
                            common_name,
                        );
                        let head_bytes = head_bytes(&call.context.headers);
                        if head_bytes > UNCOUNTED_BYTES_MAX
                            && let Err(status) = meter.keep(head_bytes)
                        {
                            return Box::pin(std::future::ready(reject(status)));
                        }
                        self.run(rpc, call.metered(meter))
                    }
                    Err(response) => Box::pin(std::future::ready(response)),
                }
            }
            None => {
                let has_service = |service: &str| self.routes.services.contains(service);
                Box::pin(std::future::ready(unknown_method(
                    &request.into_parts().0,
                    has_service,
                )))
            }
        }
    }
}
