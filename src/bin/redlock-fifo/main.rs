//! The operator tool. It shows holders and waiters, revokes leases, and runs commands under a lock.

mod args;
mod failure;
mod json;
mod list;
mod revoke;
#[cfg(unix)]
mod run;
mod show;
mod text;
mod top;

use std::process::ExitCode;

use clap::Parser;

use args::{Args, Command};
use failure::Failure;

#[tokio::main]
async fn main() -> ExitCode {
    let Args { nodes, command } = Args::parse();
    let code = match carry_out(command, nodes).await {
        Ok(code) => code,
        Err(failure) => {
            if let Some(message) = failure.message() {
                text::complain(message);
            }
            failure.code()
        }
    };
    ExitCode::from(code)
}

/// Returns the exit code.
async fn carry_out(command: Command, nodes: args::Nodes) -> Result<u8, Failure> {
    let builder = nodes.builder()?;
    match command {
        Command::List { json } => list::list(&builder.connect().await?.admin(), json).await,
        Command::Show { name, json } => {
            show::show(&builder.connect().await?.admin(), &name, json).await
        }
        Command::Revoke(args) => revoke::revoke(&builder.connect().await?.admin(), args).await,
        Command::Top { names, once } => {
            top::top(&builder.connect().await?.admin(), names, once).await
        }
        #[cfg(unix)]
        Command::Run(args) => run::run(builder, args).await,
    }
}
