//! The page `docs/reference/http.md`, followed as written.

use super::*;

const PAGE: &str = include_str!("../../../../docs/reference/http.md");

/// A `curl` command of the page.
#[derive(Debug, Default)]
struct Command {
    method: Option<Method>,
    path: String,
    headers: Vec<(String, String)>,
    body: Option<String>,
    /// What the page says about the response.
    remark: String,
}

impl Command {
    fn parse(line: &str) -> Self {
        let (line, remark) = line.split_once(" # ").unwrap_or((line, ""));
        let mut command = Self { remark: remark.trim().to_owned(), ..Self::default() };
        let mut words = words(line).into_iter();
        assert_eq!(words.next().unwrap(), "curl", "{line}");
        while let Some(word) = words.next() {
            match &*word {
                "-X" => command.method = Some(words.next().unwrap().parse().unwrap()),
                "-d" => command.body = words.next(),
                "-H" => {
                    let header = words.next().unwrap();
                    let (name, value) = header.split_once(": ").unwrap();
                    command.headers.push((name.to_owned(), value.to_owned()));
                }
                url => command.path = url.strip_prefix("http://127.0.0.1:7400").unwrap().to_owned(),
            }
        }
        command
    }

    async fn run(&self, server: &Server) -> (u16, String) {
        let usual = if self.body.is_some() { Method::POST } else { Method::GET };
        let method = self.method.clone().unwrap_or(usual);
        let mut request = server.http.request(method, format!("http://{}{}", server.address, self.path));
        for (name, value) in &self.headers {
            request = request.header(name, value);
        }
        let response = request.body(self.body.clone().unwrap_or_default()).send().await.unwrap();
        (response.status().as_u16(), response.text().await.unwrap())
    }
}

/// Splits a command as a shell does. Quotes are single, and begin at the start of a word.
fn words(line: &str) -> Vec<String> {
    let (mut words, mut rest) = (Vec::new(), line.trim());
    while !rest.is_empty() {
        let (word, next) = match rest.strip_prefix('\'') {
            Some(quoted) => quoted.split_once('\'').unwrap(),
            None => rest.split_once(' ').unwrap_or((rest, "")),
        };
        words.push(word.to_owned());
        rest = next.trim_start();
    }
    words
}

/// A remark is the expected response, or begins with the status if that is an error.
#[tokio::test]
async fn the_commands_of_the_page_do_what_it_says() {
    let server = Server::founded().await;
    let blocks =
        PAGE.split("```console\n").skip(1).flat_map(|block| block.split("```").next().unwrap().lines());
    let mut last = String::new();
    let mut count = 0;
    for command in blocks.map(Command::parse) {
        let (status, text) = command.run(&server).await;
        let remark = command.remark.split([':', ',']).next().unwrap();
        let expected = remark.parse().unwrap_or(200);
        assert_eq!(status, expected, "{command:?}: {text}");
        if remark == "the same response" {
            assert_eq!(text, last, "{command:?}");
        } else if remark == "hello" {
            assert_eq!(text, remark);
        }
        (last, count) = (text, count + 1);
    }
    assert!(count > 10);
    server.stop().await;
}

/// The error for an unknown path lists the routes, too.
#[tokio::test]
async fn the_page_describes_every_route() {
    let server = Server::founded().await;
    let (_, error) = server.json(Method::GET, "/v1/none", "").await;
    let text = error["error"].as_str().unwrap();
    let routes = text.split([' ', ',', ':']).filter(|word| word.starts_with('/') && *word != "/v1/none");
    let routes: Vec<&str> = routes.collect();
    assert!(routes.len() > 10, "{routes:?}");
    for route in routes {
        assert!(PAGE.contains(&format!(" {route}")), "{route} is not in docs/reference/http.md");
    }
    server.stop().await;
}
