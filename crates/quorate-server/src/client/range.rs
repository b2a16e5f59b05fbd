//! Client side of a range that is streamed from one state.

use std::time::Duration;

use hyper::Method;
use tokio::time::{Instant, timeout};

use super::{Call, CallKind, Client, ClientError, Consistency, HttpResponse, RangeQuery, refusal};
use crate::access::TokenId;
use crate::api::{KeyInfo, RANGE_STREAM_TYPE, RangeMark};

/// Maximum size of a line: a pair of the largest size, escaped.
const LINE_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Maximum pause of a server within a range.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// The pairs of a range, all from one state. Read them without long pauses: the server ends the stream of a slow client.
#[derive(Debug)]
pub struct RangeStream {
    server: String,
    response: HttpResponse,
    /// What has arrived of the next line.
    partial_line: Vec<u8>,
    /// Pairs that have arrived, and were not returned yet.
    pairs: Vec<KeyInfo>,
    keys: u64,
    revision: u64,
    phase: RangePhase,
}

#[derive(Debug)]
enum RangePhase {
    BeforeBeginning,
    Pairs,
    Ended { next: Option<String> },
    Failed(ClientError),
}

impl Client {
    /// Reads a whole range from one state, however long it is. Its `limit` may be any number, and is none by default.
    ///
    /// # Errors
    ///
    /// As [`get`](Self::get). A server before 0.2.0 refuses with the code `no_route`.
    pub async fn range_stream(
        &self,
        range: &RangeQuery,
        consistency: Consistency,
    ) -> Result<RangeStream, ClientError> {
        self.range_stream_of(range, None, consistency).await
    }

    /// With `token`, the range has only the keys that expire and were written by that token.
    pub(crate) async fn range_stream_of(
        &self,
        range: &RangeQuery,
        token: Option<TokenId>,
        consistency: Consistency,
    ) -> Result<RangeStream, ClientError> {
        let call = Call::new(Method::POST, "/v1/range-stream", CallKind::Stream);
        let call = call.with_body(Some(range.form(token, consistency)));
        let open = |server: &str, response: HttpResponse| match response.header("content-type") {
            Some(RANGE_STREAM_TYPE) => Ok(RangeStream::new(server, response)),
            _ => Err("it is no range".to_owned()),
        };
        let mut stream = self.send(&call, open).await.map_err(with_upgrade_step)?;

        while matches!(stream.phase, RangePhase::BeforeBeginning) {
            stream.receive().await?;
        }
        Ok(stream)
    }
}

fn with_upgrade_step(error: ClientError) -> ClientError {
    match error {
        ClientError::Refused(body) if body.code == "no_route" => {
            let cause = "the server cannot stream a range, which needs a key-value server of 0.2.0 or newer: name an upgraded member, or \
                 use the client of the server's release";
            refusal("no_route", cause.to_owned())
        }
        other => other,
    }
}

impl RangeStream {
    fn new(server: &str, response: HttpResponse) -> Self {
        Self {
            server: server.to_owned(),
            response,
            partial_line: Vec::new(),
            pairs: Vec::new(),
            keys: 0,
            revision: 0,
            phase: RangePhase::BeforeBeginning,
        }
    }

    /// The revision of the state. A [watch](Client::watch) after it misses no change.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Waits for the next pairs, in ascending order of keys. `None` means that the range is complete. Cancellation safe.
    ///
    /// # Errors
    ///
    /// [`ClientError`] if the range is incomplete. Read all of it again, because its state is gone.
    pub async fn next(&mut self) -> Result<Option<Vec<KeyInfo>>, ClientError> {
        while self.pairs.is_empty() {
            match &self.phase {
                RangePhase::Ended { .. } => return Ok(None),
                RangePhase::Failed(error) => return Err(error.clone()),
                RangePhase::BeforeBeginning | RangePhase::Pairs => {}
            }
            if let Err(error) = self.receive().await {
                self.phase = RangePhase::Failed(error);
            }
        }
        Ok(Some(std::mem::take(&mut self.pairs)))
    }

    /// After the last pair: the first key that the `limit` has left out, if there is one.
    pub fn next_key(&self) -> Option<&str> {
        if let RangePhase::Ended { next } = &self.phase { next.as_deref() } else { None }
    }

    async fn receive(&mut self) -> Result<(), ClientError> {
        let begun = Instant::now();
        let chunk = match timeout(SILENCE_MAX, self.response.chunk()).await {
            Ok(Ok(Some(chunk))) => chunk,
            Ok(Ok(None)) => return Err(self.interrupted(begun, "the response ended early")),
            Ok(Err(cause)) => return Err(self.interrupted(begun, &cause)),
            Err(_) => return Err(self.interrupted(begun, "the server fell silent")),
        };

        for piece in chunk.split_inclusive(|byte| *byte == b'\n') {
            self.partial_line.extend_from_slice(piece);
            if self.partial_line.len() > LINE_BYTES_MAX {
                return Err(self.nonsense(format!("a line of more than {LINE_BYTES_MAX} bytes")));
            }
            if piece.ends_with(b"\n") {
                let line = std::mem::take(&mut self.partial_line);
                self.take_line(&line)?;
            }
        }
        Ok(())
    }

    fn take_line(&mut self, line: &[u8]) -> Result<(), ClientError> {
        if let (RangePhase::Pairs, Ok(pair)) = (&self.phase, serde_json::from_slice(line)) {
            self.pairs.push(pair);
            self.keys += 1;
            return Ok(());
        }

        self.phase = match (&self.phase, serde_json::from_slice(line)) {
            (RangePhase::BeforeBeginning, Ok(RangeMark::Begin { revision })) => {
                self.revision = revision;
                RangePhase::Pairs
            }
            (RangePhase::Pairs, Ok(RangeMark::End { keys, next })) if keys == self.keys => {
                RangePhase::Ended { next }
            }
            (_, Ok(RangeMark::Error(body))) => return Err(ClientError::Refused(body.into())),
            _ => return Err(self.nonsense(format!("a wrong line after {} keys of a range", self.keys))),
        };
        Ok(())
    }

    fn interrupted(&self, begun: Instant, cause: &str) -> ClientError {
        let cause = format!("the range was interrupted: {cause}");
        ClientError::Unavailable { server: self.server.clone(), waited: begun.elapsed(), cause }
    }

    fn nonsense(&self, cause: String) -> ClientError {
        ClientError::Protocol { server: self.server.clone(), cause }
    }
}

#[cfg(test)]
mod tests {
    use hyper::{HeaderMap, StatusCode};

    use super::*;

    const WHOLE: &str = r#"{"range":"begin","revision":7}
{"key":"a","value":{"text":"1"},"revision":7}
{"range":"end","keys":1,"next":null}
"#;

    async fn keys(text: &str) -> Result<usize, ClientError> {
        let response = HttpResponse::whole(StatusCode::OK, HeaderMap::new(), text.to_owned().into());
        let (mut stream, mut keys) = (RangeStream::new("a:1", response), 0);
        while let Some(pairs) = stream.next().await? {
            keys += pairs.len();
        }
        Ok(keys)
    }

    #[tokio::test]
    async fn only_a_whole_range_ends_without_an_error() {
        assert_eq!(keys(WHOLE).await.unwrap(), 1);
        for end in 0..WHOLE.len() {
            assert!(keys(&WHOLE[..end]).await.unwrap_err().to_string().contains("interrupted"), "{end}");
        }
        let miscounted = keys(&WHOLE.replace(r#""keys":1"#, r#""keys":2"#)).await;
        assert!(matches!(miscounted, Err(ClientError::Protocol { .. })));
        let error = r#""error","code":"too_slow","outcome":"not_accepted","error":"late""#;
        assert_eq!(keys(&WHOLE.replace(r#""end""#, error)).await.unwrap_err().to_string(), "late");
    }

    #[test]
    fn an_older_server_is_named_as_the_cause() {
        let error = with_upgrade_step(refusal("no_route", "unknown path".to_owned()));
        assert!(error.to_string().contains("0.2.0 or newer"));
    }
}
