//! The operator tool. It runs commands under a lock, shows holders and waiters, revokes leases, and
//! checks deployments.

#![allow(
    clippy::disallowed_methods,
    reason = "only the library takes the time from one place"
)]

mod args;
mod doctor;
mod failure;
mod json;
mod list;
mod revoke;
#[cfg(unix)]
mod run;
mod show;
#[cfg(unix)]
mod signals;
mod text;
mod top;

use std::process::ExitCode;

use clap::{CommandFactory, Parser};

use args::{Action, Args};
use failure::Failure;

// The worker renews leases while the main thread is blocked on a terminal or a pipe.
#[tokio::main(worker_threads = 1)]
async fn main() -> ExitCode {
    let code = match carry_out(Args::parse()).await {
        Ok(code) => code,
        Err(failure) => {
            if let Some(message) = failure.message {
                text::complain(message);
            }
            failure.code
        }
    };
    ExitCode::from(code)
}

/// Returns the exit code.
async fn carry_out(args: Args) -> Result<u8, Failure> {
    let nodes = &args.nodes;
    let admin = async || {
        doctor::warn_of_disagreement(nodes).await;
        Ok::<_, Failure>(redlock_fifo::unstable::observe(nodes.builder()?).await?)
    };
    match args.command {
        #[cfg(unix)]
        Action::Run(run) => match args.wrapper {
            None => run::wrapper::wrap().await,
            Some(wrapper) => run::holder::hold(wrapper, nodes, &run).await,
        },
        Action::List { json } => list::list(&admin().await?, json).await,
        Action::Show { name, json } => show::show(&admin().await?, &name, json).await,
        Action::Top { names, once } => top::top(&admin().await?, names, once).await,
        Action::Revoke(revoke) => revoke::revoke(&admin().await?, revoke).await,
        Action::Doctor(doctor) => doctor::doctor(nodes, doctor).await,
        Action::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Args::command(), "redlock-fifo", &mut script);
            // For bash, clap_complete 4.6 spells a name with a hyphen in two ways, and then
            // completes no options.
            let script = String::from_utf8_lossy(&script);
            text::print(&script.replace("redlock__subcmd__fifo", "redlock__fifo"))?;
            Ok(0)
        }
    }
}
