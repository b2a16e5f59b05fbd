//! A client that finds the leader.

use std::collections::BTreeSet;
use std::error::Error;
use std::sync::{Mutex, PoisonError};

use example_mem_store::{Request, TypeConfig};
use openraft::errors::{
    ClientWriteError, ForwardToLeader, Infallible, InitializeError, LinearizableReadError, NetworkError,
    RPCError, RaftError, RemoteError,
};
use openraft::raft::ClientWriteResponse;
use openraft::{RaftMetrics, TryAsRef};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::NodeId;

/// Maximum attempts per request.
const ATTEMPTS_MAX: usize = 3;

/// Why a call failed: a network error, or an error that the node returned.
pub type CallError<E> = RPCError<TypeConfig, RaftError<TypeConfig, E>>;
type Written = Result<ClientWriteResponse<TypeConfig>, CallError<ClientWriteError<TypeConfig>>>;

/// Sends requests to the last known leader.
pub struct Client {
    http: reqwest::Client,
    leader: Mutex<(NodeId, String)>,
}

impl Client {
    /// Creates a client that contacts this node first.
    pub fn new(id: NodeId, addr: String) -> Self {
        Self { http: reqwest::Client::new(), leader: Mutex::new((id, addr)) }
    }

    /// Bootstraps a cluster of the contacted node alone.
    pub async fn init(&self) -> Result<(), CallError<InitializeError<TypeConfig>>> {
        self.call("init", Some(&Vec::<(NodeId, String)>::new())).await
    }

    /// Adds a node as a learner.
    pub async fn add_learner(&self, id: NodeId, addr: &str) -> Written {
        self.to_leader("add-learner", &(id, addr)).await
    }

    /// Makes these nodes the only voters.
    pub async fn change_membership(&self, voters: &BTreeSet<NodeId>) -> Written {
        self.to_leader("change-membership", voters).await
    }

    /// The metrics of the contacted node.
    pub async fn metrics(&self) -> Result<RaftMetrics<TypeConfig>, CallError<Infallible>> {
        self.call("metrics", None::<&()>).await
    }

    /// Changes the map.
    pub async fn write(&self, request: &Request) -> Written {
        self.to_leader("write", request).await
    }

    /// The value of a key on the contacted node, which may be stale.
    pub async fn read(&self, key: &str) -> Result<Option<String>, CallError<Infallible>> {
        self.call("read", Some(key)).await
    }

    /// The value of a key, including every write that was acknowledged before.
    pub async fn linearizable_read(
        &self,
        key: &str,
    ) -> Result<Option<String>, CallError<LinearizableReadError<TypeConfig>>> {
        self.to_leader("linearizable_read", key).await
    }

    /// Sends a request, and follows `ForwardToLeader` responses to the leader.
    async fn to_leader<Body, Answer, E>(&self, path: &str, body: &Body) -> Result<Answer, CallError<E>>
    where
        Body: Serialize + ?Sized,
        Answer: DeserializeOwned,
        E: Error + DeserializeOwned + TryAsRef<ForwardToLeader<TypeConfig>>,
    {
        for _ in 1..ATTEMPTS_MAX {
            let answer = self.call(path, Some(body)).await;
            let forward = answer.as_ref().err().and_then(CallError::<E>::forward_to_leader);
            match forward.and_then(|forward| forward.leader_id.zip(forward.leader_node.as_ref())) {
                Some((id, node)) => *self.leader() = (id, node.addr.clone()),
                None => return answer,
            }
        }
        self.call(path, Some(body)).await
    }

    /// Sends a POST with the body, or a GET if there is none.
    async fn call<Body, Answer, E>(&self, path: &str, body: Option<&Body>) -> Result<Answer, CallError<E>>
    where
        Body: Serialize + ?Sized,
        Answer: DeserializeOwned,
        E: Error + DeserializeOwned,
    {
        let (id, addr) = self.leader().clone();
        let url = format!("http://{addr}/{path}");
        let request = match body {
            Some(body) => self.http.post(url).json(body),
            None => self.http.get(url),
        };
        let answer = request.send().await.map_err(|error| NetworkError::new(&error))?;
        let answer: Result<Answer, _> = answer.json().await.map_err(|error| NetworkError::new(&error))?;
        Ok(answer.map_err(|error| RemoteError::new(id, error))?)
    }

    fn leader(&self) -> std::sync::MutexGuard<'_, (NodeId, String)> {
        self.leader.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
