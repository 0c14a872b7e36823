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
use redlock_fifo::{admin::Admin, unstable};

use args::{Action, Args, NodeArgs};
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

/// Runs the subcommand, and returns the exit code.
async fn carry_out(args: Args) -> Result<u8, Failure> {
    let nodes = &args.nodes;
    match args.command {
        // `run` starts this program a second time, with `--wrapper`, to hold the lock.
        #[cfg(unix)]
        Action::Run(run) => match args.wrapper {
            None => run::wrapper::wrap(run.single_child).await,
            Some(wrapper) => run::holder::hold(wrapper, nodes, &run).await,
        },
        Action::List { json } => list::list(&connect(nodes).await?, json).await,
        Action::Show { name, json } => show::show(&connect(nodes).await?, &name, json).await,
        Action::Top { names, once } => top::top(&connect(nodes).await?, names, once).await,
        Action::Revoke(revoke) => revoke::revoke(&connect(nodes).await?, revoke).await,
        Action::Doctor(doctor) => doctor::doctor(nodes, doctor).await,
        Action::Completions { shell } => print_completions(shell),
    }
}

/// Connects a client that takes no locks, after a warning if the other clients' settings differ.
async fn connect(nodes: &NodeArgs) -> Result<Admin, Failure> {
    doctor::warn_of_disagreement(nodes).await;

    let builder = nodes.builder()?;
    Ok(unstable::observe(builder).await?)
}

/// Prints the completion script for `shell`, and returns the exit code.
fn print_completions(shell: clap_complete::Shell) -> Result<u8, Failure> {
    let mut generated = Vec::new();
    clap_complete::generate(shell, &mut Args::command(), "redlock-fifo", &mut generated);

    // For bash, clap_complete 4.6 spells a name with a hyphen in two ways, and then completes no
    // options.
    let generated = String::from_utf8_lossy(&generated);
    let script = generated.replace("redlock__subcmd__fifo", "redlock__fifo");

    text::print(&script)?;
    Ok(0)
}
