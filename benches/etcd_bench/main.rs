//! `etcd-bench`: puts load on one endpoint, or compares two servers on the same disk.
//!
//! With an endpoint it runs one workload and prints throughput and latency. `compare` runs our
//! server and an etcd binary, each pinned to one core with the client on the other, alternates
//! between them for every row, and prints ratios. On shared machines absolute numbers vary by a
//! factor of two from hour to hour; only the ratios of one interleaved run are meaningful.

mod client;
mod compare;
mod console;
mod load;
mod proxy;
mod report;
mod scenarios;
mod server;

use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};

/// Load generator for etcd and this server.
#[derive(Parser)]
#[command(name = "etcd-bench", version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run one workload against a running server
    Run {
        /// Address of the server as host:port; several separated by commas
        #[arg(long, default_value = "127.0.0.1:2379")]
        endpoint: String,
        #[command(flatten)]
        shape: Shape,
        /// The workload
        #[command(subcommand)]
        workload: load::Workload,
    },
    /// Compare this server with an etcd binary and print the ratios
    Compare(compare::Options),
    /// Compare this project's etcdctl with etcd's against one server
    Client(client::Options),
    /// Compare this project's gateway and grpc-proxy with etcd's before one server
    Proxy(proxy::Options),
    /// Measure the console with very many keys, and writes beside its visitors
    Console(console::Options),
    /// Run one command and print the resources used
    #[command(hide = true)]
    Once {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        command: Vec<String>,
    },
}

/// Amount of load.
#[derive(Args, Clone, Debug)]
pub(crate) struct Shape {
    /// Number of TCP connections
    #[arg(long, default_value_t = 10)]
    pub(crate) connections: usize,
    /// Number of clients, distributed over the connections; each has one request in flight
    #[arg(long, default_value_t = 100)]
    pub(crate) clients: usize,
    /// Warm-up time in seconds
    #[arg(long, default_value_t = 1.0)]
    pub(crate) warm_up: f64,
    /// Measurement time in seconds
    #[arg(long, default_value_t = 5.0)]
    pub(crate) duration: f64,
    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}

impl Shape {
    fn warm_up(&self) -> Duration {
        Duration::from_secs_f64(self.warm_up)
    }

    fn duration(&self) -> Duration {
        Duration::from_secs_f64(self.duration)
    }
}

fn main() -> ExitCode {
    let result = match Cli::parse().command {
        Command::Run {
            endpoint,
            shape,
            workload,
        } => run(&endpoint, &shape, &workload),
        Command::Compare(options) => compare::run(&options),
        Command::Client(options) => client::run(&options),
        Command::Proxy(options) => proxy::run(&options),
        Command::Console(options) => console::run(&options),
        Command::Once { command } => client::once(&command),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("etcd-bench: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(endpoint: &str, shape: &Shape, workload: &load::Workload) -> anyhow::Result<()> {
    // On a single core the simple scheduler is fair to all clients; with the other one, some may
    // wait for long.
    let mut runtime = match std::thread::available_parallelism()?.get() {
        1 => tokio::runtime::Builder::new_current_thread(),
        _ => tokio::runtime::Builder::new_multi_thread(),
    };
    let runtime = runtime.enable_all().build()?;
    let figures = runtime.block_on(load::run(endpoint, shape, workload))?;
    if shape.json {
        println!("{}", serde_json::to_string(&figures)?)
    } else {
        print!("{}", report::text(&figures))
    }
    Ok(())
}
