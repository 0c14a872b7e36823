//! The natural ways to write work under a lock. Each must compile in a spawned task and in an axum
//! handler. Both need `Send` futures, which is hard for closures that borrow.

use std::{io, sync::Arc};

use axum::{Router, extract::State, routing::get};
use redlock_fifo::{FifoRedlock, Lease, LockRequest};

use crate::rig::TTL;

#[derive(Debug, thiserror::Error)]
enum AppError {
    #[error(transparent)]
    Lock(#[from] redlock_fifo::Error),
    #[error(transparent)]
    Store(#[from] io::Error),
}

type Outcome = Result<u64, AppError>;

struct App {
    redlock: FifoRedlock,
    table: String,
}

impl App {
    fn request(&self) -> LockRequest {
        self.redlock.lock("r", TTL)
    }

    async fn write(&self, _token: u64) -> io::Result<u64> {
        Ok(self.table.len() as u64)
    }

    async fn step(&self, lease: Lease) -> Outcome {
        Ok(self.write(lease.fencing_token()).await?)
    }

    async fn lead_on_self(&self) -> Outcome {
        self.request().lead(|lease| self.step(lease)).await?
    }
}

async fn free_function(lease: Lease) -> u64 {
    lease.fencing_token()
}

/// Makes a test of each form. The body sees `$app`, an `&App`, and yields an `Outcome`.
macro_rules! forms {
    ($app:ident; $($name:ident $body:block)*) => {$(
        #[tokio::test(start_paused = true)]
        async fn $name() {
            async fn form($app: &App) -> Outcome $body
            async fn handler(State(app): State<Arc<App>>) -> String {
                format!("{:?}", form(&app).await)
            }
            let app = Arc::new(App { redlock: FifoRedlock::in_memory(3), table: "t".into() });
            let _: Router = Router::new().route("/", get(handler)).with_state(app.clone());
            assert!(tokio::spawn(async move { form(&app).await }).await.unwrap().unwrap() > 0);
        }
    )*};
}

/// The same forms for `run` and for `lead`.
macro_rules! work {
    ($end:ident) => {
        mod $end {
            use super::*;

            forms! { app;
                a_closure_that_returns_a_future {
                    Ok(app.request().$end(|lease| app.write(lease.fencing_token())).await??)
                }
                an_async_move_block { Ok(app.request().$end(|_| async move { 1 }).await?) }
                an_async_block_that_borrows { Ok(app.request().$end(|_| async { app.write(1).await }).await??) }
                an_async_closure_that_borrows {
                    Ok(app.request().$end(async |lease| app.write(lease.fencing_token()).await).await??)
                }
                an_async_move_closure {
                    let table = app.table.clone();
                    Ok(app.request().$end(async move |_| table.len() as u64).await?)
                }
                an_owned_value_that_the_work_consumes {
                    let table = app.table.clone();
                    Ok(app.request().$end(move |_| async move { table.into_bytes().len() as u64 }).await?)
                }
                a_function { Ok(app.request().$end(free_function).await?) }
                a_method { app.request().$end(|lease| app.step(lease)).await? }
                a_question_mark_whose_error_is_the_callers {
                    let work = |lease: Lease| async move {
                        let written = app.write(lease.fencing_token()).await?;
                        Ok(written)
                    };
                    app.request().$end(work).await?
                }
                a_question_mark_with_another_error {
                    Ok(app.request().$end(|_| async { Ok::<_, io::Error>(app.write(1).await? + 1) }).await??)
                }
                a_question_mark_with_a_return_type {
                    Ok(app.request().$end(async |_| -> io::Result<u64> { Ok(app.write(1).await? + 1) }).await??)
                }
                a_lease_that_moves_into_a_blocking_task {
                    let work = |lease: Lease| tokio::task::spawn_blocking(move || lease.fencing_token());
                    Ok(app.request().$end(work).await?.unwrap())
                }
                a_second_lock_inside {
                    let vendor = app.redlock.semaphore("vendor", 2);
                    app.request().$end(|_| vendor.acquire(TTL).run(|lease| app.step(lease))).await??
                }
                several_names { app.redlock.lock_all(["a", "b"], TTL).$end(|lease| app.step(lease)).await? }
                permits { app.redlock.semaphore("s", 3).acquire_many(2, TTL).$end(|lease| app.step(lease)).await? }
            }
        }
    };
}

work!(run);
work!(lead);

forms! { app;
    lead_in_a_method { app.lead_on_self().await }
    work_that_changes_a_local {
        let mut written = 0;
        app.request().run(|_| async { written += 1 }).await?;
        Ok(written)
    }
    a_guard_whose_every_error_converts {
        let guard = app.request().await?;
        guard.extend(TTL).await?;
        guard.verify().await?;
        let written = guard.while_held(app.write(guard.fencing_token())).await??;
        guard.release().await?;
        Ok(written)
    }
    a_guard_from_a_try { app.request().try_acquire().await?.run(|lease| app.step(lease)).await? }
    a_guard_from_a_ticket { app.request().enqueue().await?.acquire().await?.run(|lease| app.step(lease)).await? }
    a_spawned_run { Ok(tokio::spawn(app.request().run(free_function)).await.unwrap()?) }
}
