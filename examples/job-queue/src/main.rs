//! The job queue on one Raft group.

use std::process::ExitCode;
use std::time::Duration;

use job_queue::*;
use quorate_node::Node;
use quorate_service::Service;
use quorate_service::axum::{Router, response::Html, routing::get};
use tokio::time::{sleep, timeout};

/// A worker. One runs on each member.
async fn work(node: Node<Queue>) {
    loop {
        let Ok((is_idle, index)) = node.read_at(|queue| queue.ready.is_empty()).await else {
            sleep(Duration::from_secs(1)).await;
            continue;
        };
        if is_idle {
            // After an error, too, it is time to read again.
            let mut events = node.subscribe(|queue| &queue.events, index);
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

fn main() -> ExitCode {
    Service::new("job-queue", Queue::default)
        .query(|queue, (): ()| (queue.done, queue.jobs.clone()))
        .feed(|queue| &queue.events)
        .public_routes(|_| Router::new().route("/jobs", get(Html(PAGE))))
        .task(work)
        .main_with(run)
}

#[cfg(test)]
mod tests {
    use quorate_node::testing::{Program, TestCluster};

    use super::*;

    #[test]
    fn an_hour_with_failures_loses_no_job() {
        let mut cluster = TestCluster::start(7, 3, Program::new(Queue::default).task(work));
        let mut add = |text: &str, after, every| {
            cluster.propose(Command::Add { text: text.to_owned(), after, every }).unwrap();
        };
        (0..50).for_each(|minute| add("once", minute * 60, None));
        add("always fails", 0, None);
        add("repeats", 0, Some(1000));

        cluster.pass_with_faults(Duration::from_secs(3600));
        cluster.repair();
        cluster.pass(2 * LEASE);
        cluster.settle().unwrap();

        let Queue { done, jobs, .. } = cluster.read(Queue::clone).unwrap();
        let left: Vec<_> = jobs.values().map(|job| (&*job.text, job.stage == Stage::Failed)).collect();
        assert_eq!(left, [("always fails", true), ("repeats", false)]);
        assert_eq!(done, 50 + 4);
    }
}
