//! A client as a program in any language has it: HTTP/1.1 on one connection, without batches or request ids.

use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::header::{HOST, HeaderValue};
use hyper::{Method, Request};
use hyper_util::rt::TokioIo;
use prost::bytes::Bytes;
use tokio::net::TcpStream;

use crate::cluster::KeyValueClient;

pub struct PlainClient {
    host: HeaderValue,
    sender: SendRequest<Full<Bytes>>,
}

impl PlainClient {
    pub async fn connect(address: &str) -> Self {
        let tcp = TcpStream::connect(address).await.unwrap();
        tcp.set_nodelay(true).unwrap();
        let (sender, connection) = handshake(TokioIo::new(tcp)).await.unwrap();
        tokio::spawn(connection);
        Self { host: address.parse().unwrap(), sender }
    }

    async fn call(&mut self, method: Method, key: &str, body: Bytes) -> Result<Bytes, String> {
        let request = Request::builder().method(method).uri(format!("/v1/kv/{key}"));
        let request = request.header(HOST, self.host.clone()).body(Full::new(body)).unwrap();
        self.sender.ready().await.map_err(|error| error.to_string())?;
        let response = self.sender.send_request(request).await.map_err(|error| error.to_string())?;

        let status = response.status();
        let body = response.into_body().collect().await.map_err(|error| error.to_string())?.to_bytes();
        if !status.is_success() {
            return Err(format!("{status}: {}", String::from_utf8_lossy(&body)));
        }
        Ok(body)
    }
}

impl KeyValueClient for PlainClient {
    async fn put(&mut self, key: String, value: Bytes) -> Result<(), String> {
        self.call(Method::PUT, &key, value).await.map(drop)
    }

    async fn get(&mut self, key: String) -> usize {
        self.call(Method::GET, &key, Bytes::new()).await.unwrap().len()
    }
}
