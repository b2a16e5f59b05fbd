//! Conditional requests, as RFC 9110 describes them.

use reqwest::header::HeaderMap;

use super::*;

/// A request for the key `k`, with these headers.
async fn ask(server: &Server, method: Method, headers: &[(&'static str, &str)], body: &str) -> Response {
    let mut request = server.http.request(method, format!("http://{}/v1/kv/k", server.address));
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    request.body(body.to_owned()).send().await.unwrap()
}

/// The status of a request, and the value of the key after it.
async fn effect(
    server: &Server,
    method: Method,
    headers: &[(&'static str, &str)],
    body: &str,
) -> (u16, Option<String>) {
    let status = ask(server, method, headers, body).await.status().as_u16();
    let value = server.get("/v1/kv/k").await;
    (status, if value.status() == StatusCode::OK { Some(value.text().await.unwrap()) } else { None })
}

fn tag(headers: &HeaderMap) -> String {
    headers["etag"].to_str().unwrap().to_owned()
}

#[tokio::test]
async fn a_write_has_an_effect_only_if_its_conditions_are_met() {
    let server = Server::founded().await;
    let some = |text: &str| Some(text.to_owned());
    let put =
        async |headers: &[(&'static str, &str)], body| effect(&server, Method::PUT, headers, body).await;
    let delete = async |headers: &[(&'static str, &str)]| effect(&server, Method::DELETE, headers, "").await;
    assert_eq!(put(&[("if-match", "*")], "0").await, (412, None));
    assert_eq!(delete(&[("if-match", "\"1\"")]).await, (412, None));
    let first = ask(&server, Method::PUT, &[("if-none-match", "*")], "1").await;
    assert_eq!(first.status(), StatusCode::OK);
    let first = tag(first.headers());
    assert_eq!(put(&[("if-none-match", "*")], "2").await, (412, some("1")), "it exists");
    assert_eq!(delete(&[("if-none-match", "*")]).await, (412, some("1")));
    assert_eq!(put(&[("if-none-match", &format!("\"1\", W/{first}"))], "2").await, (412, some("1")));
    assert_eq!(put(&[("if-match", &format!("W/{first}"))], "2").await, (412, some("1")), "a weak tag");
    assert_eq!(put(&[("if-match", "*"), ("if-none-match", &first)], "2").await, (412, some("1")));
    assert_eq!(put(&[("if-match", &first), ("if-none-match", "\"1\"")], "2").await, (200, some("2")));
    assert_eq!(put(&[("if-match", &first)], "3").await, (412, some("2")), "it has changed");
    assert_eq!(delete(&[("if-match", &first)]).await, (412, some("2")));
    assert_eq!(put(&[("if-none-match", &first)], "3").await, (200, some("3")));

    let third = tag(server.get("/v1/kv/k").await.headers());
    let list = format!("{first}, {third}");
    assert_eq!(delete(&[("if-match", &list)]).await, (200, None));
    assert_eq!(delete(&[("if-match", &list)]).await, (412, None));
    server.stop().await;
}

#[tokio::test]
async fn a_condition_that_cannot_be_read_is_never_ignored() {
    let server = Server::founded().await;
    server.json(Method::PUT, "/v1/kv/k", "1").await;
    for (name, text) in
        [("if-match", "17"), ("if-match", ""), ("if-none-match", "*, *"), ("if-none-match", "\"")]
    {
        for method in [Method::PUT, Method::DELETE] {
            let after = effect(&server, method, &[(name, text)], "2").await;
            assert_eq!(after, (400, Some("1".to_owned())), "{name}: {text}");
        }
        assert_eq!(ask(&server, Method::GET, &[(name, text)], "").await.status(), StatusCode::BAD_REQUEST);
    }
    server.stop().await;
}

#[tokio::test]
async fn a_read_sends_only_what_the_client_does_not_have() {
    let server = Server::founded().await;
    server.json(Method::PUT, "/v1/kv/k", "1").await;
    let get = async |headers: &[(&'static str, &str)]| ask(&server, Method::GET, headers, "").await;
    let (bytes, json) = (get(&[]).await, get(&[("accept", "application/json")]).await);
    let revision = bytes.headers()["quorate-revision"].to_str().unwrap().to_owned();
    let (bytes, json) = (tag(bytes.headers()), tag(json.headers()));
    assert_eq!((&bytes, &json), (&format!("\"{revision}\""), &format!("\"{revision}-json\"")));

    let known = get(&[("if-none-match", &format!("\"1\", W/{bytes}"))]).await;
    assert_eq!((known.status(), tag(known.headers())), (StatusCode::NOT_MODIFIED, bytes.clone()));
    assert_eq!(known.headers()["quorate-revision"].to_str().unwrap(), revision);
    assert_eq!(known.text().await.unwrap(), "");
    for (headers, status) in [
        ([("if-none-match", &*bytes), ("accept", "application/json")], 200),
        ([("if-none-match", &json), ("accept", "application/json")], 304),
        ([("if-match", &bytes), ("accept", "*/*")], 200),
        ([("if-match", "\"1\""), ("accept", "*/*")], 412),
        ([("if-match", "\"1\""), ("if-none-match", &bytes)], 412),
    ] {
        assert_eq!(get(&headers).await.status().as_u16(), status, "{headers:?}");
    }
    // Somebody who has read JSON can write with its tag.
    assert_eq!(ask(&server, Method::DELETE, &[("if-match", &json)], "").await.status(), StatusCode::OK);
    assert_eq!(get(&[("if-none-match", "*")]).await.status(), StatusCode::NOT_FOUND);
    server.stop().await;
}

/// A client that sends a write again after a lost response gets the first response.
#[tokio::test]
async fn a_condition_is_checked_once_for_each_request_id() {
    let server = Server::founded().await;
    server.json(Method::PUT, "/v1/kv/k", "1").await;
    let index = server.node.status().applied.unwrap();
    let id = format!("ab-0-1-{index}");
    let delete = async || {
        let headers = [("if-match", "*"), ("quorate-request", &*id)];
        let response = ask(&server, Method::DELETE, &headers, "").await;
        (response.status(), response.json::<Value>().await.unwrap())
    };
    let first = delete().await;
    assert_eq!((first.0, &first.1["deleted"]), (StatusCode::OK, &json!(true)));
    assert_eq!(delete().await, first);
    server.stop().await;
}
