//! Requests that can be repeated, and their responses.

use std::fmt;
use std::net::SocketAddr;

use anyhow::Result;
use reqwest::{Client, Method};
use serde_json::Value;

#[derive(Clone)]
pub(crate) struct Request {
    pub(crate) method: Method,
    pub(crate) path: String,
    pub(crate) body: String,
    header: Option<(&'static str, String)>,
}

pub(crate) struct Response {
    status: u16,
    pub(crate) body: String,
    /// The body of an error. In a batch, that of the first write that failed.
    pub(crate) error: Option<Value>,
    pub(crate) has_retry_after: bool,
}

impl Request {
    pub(crate) fn new(method: Method, path: impl Into<String>) -> Self {
        Self { method, path: path.into(), body: String::new(), header: None }
    }

    pub(crate) fn post(path: impl Into<String>, body: Value) -> Self {
        Self { body: body.to_string(), ..Self::new(Method::POST, path) }
    }

    pub(crate) fn put(path: impl Into<String>, value_bytes: usize) -> Self {
        Self { body: "v".repeat(value_bytes), ..Self::new(Method::PUT, path) }
    }

    pub(crate) fn with_header(self, name: &'static str, value: String) -> Self {
        Self { header: Some((name, value)), ..self }
    }

    pub(crate) async fn send(&self, http: &Client, address: SocketAddr) -> Result<Response> {
        let mut request = http.request(self.method.clone(), format!("http://{address}{}", self.path));
        if let Some((name, value)) = &self.header {
            request = request.header(*name, value);
        }
        let response =
            request.header("content-type", "application/json").body(self.body.clone()).send().await?;

        let status = response.status().as_u16();
        let has_retry_after = response.headers().contains_key("retry-after");
        let body = response.text().await?;
        let mut response = Response { status, body, error: None, has_retry_after };
        if status != 200 {
            response.error = Some(response.json());
        } else if self.path == "/v1/batch" {
            response.find_failed_write();
        }
        Ok(response)
    }
}

impl Response {
    /// The field `code` of an error.
    pub(crate) fn code(&self) -> Option<&str> {
        self.error.as_ref()?.get("code")?.as_str()
    }

    /// Whether a repetition can succeed without a remedy.
    pub(crate) fn is_transient(&self) -> bool {
        self.status >= 500 && !matches!(self.code(), Some("no_space" | "too_many_idempotency_keys"))
    }

    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_default()
    }

    fn find_failed_write(&mut self) {
        let json = self.json();
        for result in json.get("results").and_then(Value::as_array).into_iter().flatten() {
            let status = result.get("status").and_then(Value::as_u64).unwrap_or_default();
            if status != 200 {
                self.status = status as u16;
                self.error = result.get("body").cloned();
                return;
            }
        }
    }
}

impl fmt::Display for Response {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} {}", self.status, self.error.as_ref().unwrap_or_default())
    }
}
