//! Event streams that are interrupted, and what proxies and caches need to know.

use super::*;

/// Watches `w/` as a client that reconnects, and returns the revisions of this many changes.
async fn resume(server: &Server, query: &str, last_event: u64, count: usize) -> Vec<u64> {
    let url = format!("http://{}/v1/watch?prefix=w/{query}", server.address);
    let request = server.http.get(url).header("last-event-id", last_event.to_string());
    let mut watch = request.send().await.unwrap();
    let mut seen = String::new();
    while seen.matches("event: change\n\n").count() < count {
        seen.push_str(std::str::from_utf8(&watch.chunk().await.unwrap().unwrap()).unwrap());
    }
    let ids = seen.split("\n\n").filter(|event| event.ends_with("event: change"));
    ids.map(|event| event.split_once("\nid: ").unwrap().1.lines().next().unwrap().parse().unwrap()).collect()
}

#[tokio::test]
async fn a_client_of_events_continues_after_the_last_one() {
    let server = Server::founded().await;
    let mut revisions = Vec::new();
    for number in 0..4 {
        let (_, written) = server.json(Method::PUT, &format!("/v1/kv/w/{number}"), "v").await;
        revisions.push(written["revision"].as_u64().unwrap());
    }
    assert_eq!(resume(&server, "", revisions[1], 2).await, revisions[2..]);
    // A browser repeats its first request.
    assert_eq!(resume(&server, "&after=0", revisions[0], 3).await, revisions[1..]);

    // Without a change, the client learns where it is all the same.
    let mut watch = server.get("/v1/watch?prefix=none/").await;
    let first = watch.chunk().await.unwrap().unwrap();
    let id = format!("\nid: {}\n", revisions[3]);
    assert!(std::str::from_utf8(&first).unwrap().contains(&id), "{first:?}");

    let request = server.http.get(format!("http://{}/v1/watch", server.address));
    let refused = request.header("last-event-id", "of another server").send().await.unwrap();
    assert_eq!(refused.status(), StatusCode::BAD_REQUEST);
    server.stop().await;
}

/// The client comes from a cluster that was erased. Its revision will be reached later, and then it has missed changes.
#[tokio::test]
async fn a_watch_after_a_revision_that_does_not_exist_is_refused() {
    let server = Server::founded().await;
    let (_, written) = server.json(Method::PUT, "/v1/kv/a", "v").await;
    let newest = written["revision"].as_u64().unwrap();
    let path = format!("/v1/watch?after={}", newest + 1);
    let said = server.refused(Method::GET, &path, "", 410, "dropped").await;
    assert!(said.contains(&format!("the newest is {newest}")) && said.contains("read the range"), "{said}");
    assert_eq!(server.get(&format!("/v1/watch?after={newest}")).await.status(), StatusCode::OK);
    server.stop().await;
}

#[tokio::test]
async fn caches_keep_nothing_and_proxies_pass_streams_on() {
    let server = Server::founded().await;
    server.json(Method::PUT, "/v1/kv/a", "v").await;
    for path in
        ["/v1/kv/a", "/v1/kv/none", "/v1/range", "/v1/status", "/v1/cas", "/v1/none", "/healthz", "/metrics"]
    {
        assert_eq!(server.get(path).await.headers()["cache-control"], "no-store", "{path}");
    }
    for path in ["/v1/watch", "/v1/live", "/v1/backup"] {
        let response = server.get(path).await;
        let of = |name| response.headers()[name].to_str().unwrap();
        assert_eq!([of("cache-control"), of("x-accel-buffering")], ["no-store", "no"], "{path}");
    }
    assert_eq!(server.get("/page.js").await.headers()["cache-control"], "no-cache");
    server.stop().await;
}

/// An `EventSource` never connects again after a status other than 200.
#[tokio::test]
async fn an_event_source_gets_a_temporary_error_as_an_event() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (starting, server) =
        (quorate_service::Server::start_with(listener, None, &PROFILE), Server::fresh().await);
    let ask = async |address: &str, path: &str, accept: &str| {
        // Without a time limit, each request would wait for the start.
        let request = server.http.get(format!("http://{address}{path}")).header("quorate-timeout-ms", "10");
        request.header("accept", accept).header("last-event-id", "7").send().await.unwrap()
    };
    for (address, path, code) in [
        (&address, "/v1/watch", "starting"),
        (&address, "/v1/live", "starting"),
        (&server.address, "/v1/watch?prefix=a", "uninitialized"),
    ] {
        let response = ask(address, path, "text/event-stream").await;
        assert_eq!(response.status(), StatusCode::OK);
        assert_eq!(response.headers()["content-type"], "text/event-stream");
        let text = response.text().await.unwrap();
        let data =
            text.strip_prefix("retry: 1000\nid: 7\nevent: error\ndata: ").unwrap().strip_suffix("\n\n");
        assert_eq!(serde_json::from_str::<Value>(data.unwrap()).unwrap()["code"], code);
        for other in ["*/*", "text/event-stream, application/json"] {
            assert_eq!(ask(address, path, other).await.status(), StatusCode::SERVICE_UNAVAILABLE);
        }
    }
    let wrong = ask(&server.address, "/v1/watch?after=x", "text/event-stream").await;
    assert_eq!(wrong.status(), StatusCode::BAD_REQUEST, "to repeat this would not help");
    starting.close().await;
    server.stop().await;
}
