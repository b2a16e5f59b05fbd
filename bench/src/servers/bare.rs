//! HTTP servers that store nothing, on hyper alone and with one route of axum. They show what our server cannot save.

use std::convert::Infallible;
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use axum::Router;
use axum::routing::get;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use prost::bytes::Bytes;
use tokio::net::{TcpListener, TcpStream};

use crate::cluster::{START_MAX, Servers, addresses, runtime};
use crate::requests::VALUE_BYTES;

const VALUE: Bytes = Bytes::from_static(&[b'v'; VALUE_BYTES]);

/// Runs [`serve`] in a new process.
pub async fn start(library: &str) -> Servers {
    let mut servers = Servers::new();
    let [address, _] = addresses().swap_remove(0);
    servers.spawn(Command::new(std::env::current_exe().unwrap()).args(["bare", library, &address]));

    let begun = Instant::now();
    while TcpStream::connect(&address).await.is_err() {
        assert!(begun.elapsed() < START_MAX, "the server does not start");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    servers.addresses.push(address);
    servers
}

/// Serves until the standard input ends. `library` is `hyper` or `axum`.
pub fn serve(library: &str, address: &str) -> ExitCode {
    let runtime = runtime();
    let listener = runtime.block_on(TcpListener::bind(address)).unwrap();
    match library {
        "hyper" => runtime.spawn(on_hyper(listener)),
        "axum" => runtime.spawn(on_axum(listener)),
        _ => panic!("no library {library}"),
    };
    std::io::stdin().lines().for_each(drop);
    ExitCode::SUCCESS
}

async fn on_hyper(listener: TcpListener) {
    let respond = async |request: Request<Incoming>| {
        let _ = request.into_body().collect().await;
        Ok::<_, Infallible>(Response::new(Full::new(VALUE)))
    };
    while let Ok((tcp, _)) = listener.accept().await {
        tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(tcp), service_fn(respond)));
    }
}

async fn on_axum(listener: TcpListener) {
    let routes = Router::new().route("/v1/kv/{*key}", get(async || VALUE).put(async |_: Bytes| VALUE));
    axum::serve(listener, routes).await.unwrap();
}
