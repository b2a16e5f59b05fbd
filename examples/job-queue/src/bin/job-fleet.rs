//! The job queue as a fleet, with a queue in each group.

use std::process::ExitCode;
use std::time::Duration;

use job_queue::*;
use quorate_node::fleet::{Group, GroupId, Limits};
use quorate_service::Service;
use quorate_service::axum::{Router, extract::Path, response::Html, routing::get};
use tokio::time::{sleep, timeout};

/// A worker. One runs on each replica.
async fn work(node: Group<Queue>) {
    loop {
        let Ok((is_idle, index)) = node.read_at(|queue| queue.ready.is_empty()).await else {
            sleep(Duration::from_secs(1)).await;
            continue;
        };
        if is_idle {
            // After an error, too, it is time to read again.
            let Ok(mut events) = node.subscribe(|queue| &queue.events, index).await else { continue };
            while events
                .next()
                .await
                .is_ok_and(|new| new.iter().all(|(_, (_, stage))| *stage != Stage::Ready))
            {}
            continue;
        }
        match node.propose(Command::Take).await {
            Ok(Response::Taken { id, ticket, text }) => {
                let is_done = timeout(LEASE / 2, perform(&text)).await == Ok(true);
                // If this is lost, the lease ends the attempt.
                _ = node.propose(Command::Finish { id, ticket, is_done }).await;
            }
            Ok(_) => {}
            Err(_) => sleep(Duration::from_secs(1)).await,
        }
    }
}

/// Replicated job queues
#[derive(clap::Subcommand)]
enum InQueue {
    /// Use the queue of one group
    Queue {
        group: GroupId,
        #[command(subcommand)]
        subcommand: Subcommand,
    },
}

fn main() -> ExitCode {
    let page = async |Path(id): Path<GroupId>| Html(PAGE.replace("/v1/", &format!("/v1/groups/{id}/")));
    Service::in_groups("job-fleet", Limits::default(), |_| Queue::default())
        .query(|queue, (): ()| (queue.done, queue.jobs.clone()))
        .feed(|queue| &queue.events)
        .public_routes(move |_| Router::new().route("/jobs/{group}", get(page)))
        .group_task(work)
        .main_with(async |InQueue::Queue { group, subcommand }, client| {
            run(subcommand, client.in_group(group)).await
        })
}

#[cfg(test)]
mod tests {
    use quorate_node::testing::{Program, TestCluster};

    use super::*;

    #[test]
    fn failures_and_moves_lose_no_job_of_any_queue() {
        let program = Program::fleet(1..4, |_| Queue::default());
        let program = program.task(|fleet| async move { drop(fleet.run_on_replicas(work).await) });
        let mut cluster = TestCluster::start(7, 4, program);
        for job in 0..15 {
            let add = Command::Add { text: "once".to_owned(), after: job * 40, every: None };
            cluster.group(1 + job % 3).propose(add).unwrap();
        }

        cluster.pass_with_faults(Duration::from_secs(600));
        cluster.repair();
        cluster.pass(10 * LEASE);
        cluster.settle().unwrap();

        for group in 1..4 {
            assert_eq!(cluster.group(group).read(|queue| (queue.done, queue.jobs.len())).unwrap(), (5, 0));
        }
    }
}
