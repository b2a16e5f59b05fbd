//! The binary batches of the key-value server: requests that the server reads, and responses that its client reads.
//!
//! The encoders here are written from the format, and share no code with those of the product.

use std::fmt::Debug;

use bytes::Bytes;
use quorate_node::sessions::RequestId;
use quorate_server::api::{BATCH_MAX, Deleted, Written};
use quorate_server::machine::{Command, Expect, Value};
use quorate_server::testing;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::input::Input;
use crate::types::assert_same;

/// The body of a batch of writes.
pub fn request(data: &[u8]) {
    let writes = match testing::batch_writes(&Bytes::copy_from_slice(data)) {
        Ok(writes) => writes,
        Err(error) => return assert!(!error.is_empty()),
    };
    assert!(writes.len() <= BATCH_MAX);

    let written = Bytes::from(encode_writes(&writes));
    assert_same(&testing::batch_writes(&written).unwrap(), &writes);
    if let Some(last) = written.len().checked_sub(1) {
        assert!(testing::batch_writes(&written.slice(..last)).is_err(), "a truncated write was accepted");
    }
}

/// The number of operations that the client has sent, in two bytes, followed by the body of the response.
pub fn response(data: &[u8]) {
    let mut input = Input::new(data);
    let count = usize::from(input.two());
    let Some(results) = testing::batch_results(&Bytes::copy_from_slice(input.rest()), count) else { return };
    assert!(count <= BATCH_MAX);
    assert_eq!(results.len(), count, "a caller would get no result, or that of another caller");

    let written = results.iter().flat_map(encode).collect();
    assert_same(&testing::batch_results(&written, count).unwrap(), &results);
    for (_, body) in &results {
        result::<Written>(body);
        result::<Deleted>(body);
        result::<Value>(body);
    }
}

fn result<T: Serialize + DeserializeOwned + PartialEq + Debug>(body: &[u8]) {
    if let Ok(value) = postcard::from_bytes::<T>(body) {
        assert_same(&postcard::from_bytes(&encode(&value)).unwrap(), &value);
    }
}

fn encode_writes(writes: &[(RequestId, Command)]) -> Vec<u8> {
    let encoded = writes.iter().flat_map(|(id, command)| match command {
        Command::Put { key, value } => encode(&(id, 0_u8, key, value)),
        Command::Delete { key } => encode(&(id, 1_u8, key)),
        Command::Cas { key, expect, value } => encode(&(id, 2_u8, key, expect, value)),
        other => panic!("a batch must not carry {other:?}"),
    });
    encoded.collect()
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_stdvec(value).unwrap()
}

pub(crate) fn request_seeds() -> Vec<Vec<u8>> {
    let id = encode(&[7, 0, 1, 1].map(u64::to_le_bytes).as_flattened());
    let id: RequestId = postcard::from_bytes(&id).unwrap();
    let put = Command::Put { key: "a/é".into(), value: "value".into() };
    let delete = Command::Delete { key: "b".into() };
    let swaps = [Expect::Absent, Expect::Revision(300), Expect::Value("old".into())]
        .map(|expect| (id, Command::Cas { key: "c".into(), expect, value: "new".into() }));

    let seeds = vec![encode_writes(&[(id, put), (id, delete)]), encode_writes(&swaps)];
    for seed in &seeds {
        testing::batch_writes(&seed.clone().into()).unwrap();
    }
    seeds
}

pub(crate) fn response_seeds() -> Vec<Vec<u8>> {
    let seed = |results: [(u16, Vec<u8>); 2]| {
        let body = encode(&results);
        testing::batch_results(&body.clone().into(), 2).unwrap();
        [&2_u16.to_le_bytes(), &body[..]].concat()
    };
    let written = encode(&Written { revision: 300, previous: None });
    let deleted = encode(&Deleted { deleted: true, previous: Some(7) });
    let value = encode(&Value { bytes: "value".into(), revision: 7 });
    let error = br#"{"code":"not_found","error":"there is no key"}"#.to_vec();
    vec![seed([(200, written), (200, deleted)]), seed([(200, value), (404, error)])]
}
