//! Requests the front pages of domains, from one replica or through this host's proxy.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use anyhow::{Context as _, Result};
use bytes::Bytes;
use cli_protocol::projects::{probes::Answer, requests::ProbeReplica};
use futures_util::{StreamExt as _, stream};
use http_body_util::{BodyExt as _, Full};
use hyper::{
    Request, Response, StatusCode, Uri,
    body::Incoming,
    header::{ACCEPT, COOKIE, HeaderValue, LOCATION, SET_COOKIE, USER_AGENT, VIA},
};
use overlay_api::{domains::Location, http_client};
use tokio::{net::TcpStream, time::timeout};

use super::containers;
use crate::{ingress::https, runtime_api::docker::Docker};

/// A service can have 100 domains, but only a few workers.
const MAX_CONCURRENT_REQUESTS: usize = 4;
/// Browsers give up after the same number.
const MAX_REDIRECTS: usize = 20;
/// How long the body of a response is read. Servers log an error if a client leaves before its end.
const BODY_TIMEOUT: Duration = Duration::from_millis(200);

/// Requests domains from a replica. Isolation always admits a container's own host.
pub(super) async fn replica(docker: &Docker<'_>, call: &ProbeReplica) -> Result<BTreeMap<Location, Answer>> {
    let container = containers::inspect(docker, &call.container).await?;
    let addresses = container.context("the container has been removed")?.traffic.addresses;
    Ok(request_all(&addresses, &call.ports, call.timeout).await)
}

async fn request_all(
    addresses: &BTreeSet<IpAddr>,
    ports: &BTreeMap<Location, u16>,
    limit: Duration,
) -> BTreeMap<Location, Answer> {
    let late = Answer::Silent(format!("it has taken more than {} s", limit.as_secs()));
    let mut answers: BTreeMap<_, _> = ports.keys().map(|domain| (domain.clone(), late.clone())).collect();

    let requests = ports.iter().map(async |(domain, port)| {
        let sockets: Vec<SocketAddr> = addresses.iter().map(|address| (*address, *port).into()).collect();
        let send = async |request| send_as_proxy(&sockets, request).await;
        let answer = front_page(domain, Some(*port), send).await;
        (domain.clone(), answer)
    });
    let mut finished = stream::iter(requests).buffer_unordered(MAX_CONCURRENT_REQUESTS);

    let collected = async {
        while let Some((domain, answer)) = finished.next().await {
            answers.insert(domain, answer);
        }
    };
    // The domains that have not finished keep their initial answer.
    let _ = timeout(limit, collected).await;
    answers
}

/// Sends a request with the headers that the proxy would add. Without them, many applications only
/// redirect to HTTPS.
async fn send_as_proxy(
    sockets: &[SocketAddr],
    mut request: Request<Full<Bytes>>,
) -> Result<Response<Incoming>, Answer> {
    let unreachable = |error: std::io::Error| Answer::Unreachable(error.to_string());
    let stream = TcpStream::connect(sockets).await.map_err(unreachable)?;
    let client = stream.local_addr().map_err(unreachable)?.ip().to_string();
    let host = request.uri().host().unwrap_or_default().to_owned();

    for (name, value) in [
        ("x-forwarded-proto", "https"),
        ("x-forwarded-host", host.as_str()),
        ("x-forwarded-for", client.as_str()),
        ("x-real-ip", client.as_str()),
    ] {
        if let Ok(value) = value.parse() {
            request.headers_mut().insert(name, value);
        }
    }
    http_client::send_http1(Box::new(stream), request).await.map_err(|why| Answer::Silent(why.to_string()))
}

/// Requests a domain through the proxy at this address.
pub(super) async fn through_proxy(proxy: IpAddr, domain: &Location) -> Answer {
    let page = front_page(domain, None, async |request| send_through_proxy(proxy, request).await);
    let late = || Answer::Unreachable("the request has timed out".to_owned());
    timeout(2 * https::REQUEST_TIMEOUT, page).await.unwrap_or_else(|_| late())
}

/// Returns the application's response. It counts as silent only if the proxy itself is seen to work.
async fn send_through_proxy(
    proxy: IpAddr,
    request: Request<Full<Bytes>>,
) -> Result<Response<Incoming>, Answer> {
    let unreachable = |why: http_client::Failure| Answer::Unreachable(why.to_string());
    let mut connection = https::connect_to_proxy(proxy, request.uri()).await.map_err(unreachable)?;
    let Ok(response) = timeout(https::REQUEST_TIMEOUT, connection.send(request)).await else {
        return Err(Answer::Silent("the request has timed out".to_owned()));
    };
    let response = response.map_err(unreachable)?;

    // Caddy adds this header to the application's responses, but not to its own.
    if response.headers().contains_key(VIA) {
        return Ok(response);
    }
    let why = format!("the proxy responds with {}", response.status());
    match response.status() {
        StatusCode::PERMANENT_REDIRECT => Ok(response),
        StatusCode::BAD_GATEWAY => Err(Answer::Silent(why)),
        _ => Err(Answer::Unreachable(why)),
    }
}

/// Requests `/` or the prefix, and follows the redirects below it. The front page of a wiki, for example,
/// only redirects to the first page that needs the database. `own_port` is the replica's port, if known.
async fn front_page(
    start: &Location,
    own_port: Option<u16>,
    send: impl AsyncFn(Request<Full<Bytes>>) -> Result<Response<Incoming>, Answer>,
) -> Answer {
    let mut path = start.path();
    // Some applications redirect until the client returns their cookie.
    let mut cookies = BTreeMap::new();

    for _ in 0..=MAX_REDIRECTS {
        let mut request = Request::get(format!("https://{}{path}", start.domain))
            .header(USER_AGENT, concat!("weft/", env!("CARGO_PKG_VERSION")))
            .header(ACCEPT, "text/html, */*");
        if !cookies.is_empty() {
            let pairs: Vec<String> = cookies.iter().map(|(name, value)| format!("{name}={value}")).collect();
            request = request.header(COOKIE, pairs.join("; "));
        }

        let sent = match request.body(Full::default()) {
            Ok(request) => send(request).await,
            Err(error) => Err(Answer::Unreachable(error.to_string())),
        };
        let (head, mut body) = match sent {
            Ok(response) => response.into_parts(),
            Err(answer) => return answer,
        };
        let _ = timeout(BODY_TIMEOUT, async { while let Some(Ok(_)) = body.frame().await {} }).await;
        cookies.extend(head.headers.get_all(SET_COOKIE).iter().filter_map(parse_cookie));

        let location = head.headers.get(LOCATION).and_then(|value| value.to_str().ok());
        if let Some(port) = own_port
            && head.status.is_redirection()
            && location.is_some_and(|location| leads_to_port(start, location, port))
        {
            return Answer::OwnPort(port);
        }
        match location.and_then(|location| path_within(start, &path, location)) {
            Some(next) if head.status.is_redirection() => path = next,
            _ => {
                let reason = head.status.canonical_reason().unwrap_or_default();
                return Answer::Status(head.status.as_u16(), reason.to_owned());
            }
        }
    }
    Answer::Loop
}

/// Returns the name and the value in a `Set-Cookie` header.
fn parse_cookie(header: &HeaderValue) -> Option<(String, String)> {
    let (name, value) = header.to_str().ok()?.split(';').next()?.split_once('=')?;
    Some((name.trim().to_owned(), value.trim().to_owned()))
}

/// Returns whether a `Location` header leads to this port of the domain, on which the proxy does not listen.
fn leads_to_port(start: &Location, location: &str, port: u16) -> bool {
    let Ok(url) = location.parse::<Uri>() else { return false };
    let is_own_domain = url.host().is_some_and(|host| host.eq_ignore_ascii_case(start.domain.as_str()));
    is_own_domain && url.port_u16() == Some(port) && ![80, 443].contains(&port)
}

/// Returns the path to which a `Location` header leads from `path`, unless it leaves `start`.
fn path_within(start: &Location, path: &str, location: &str) -> Option<String> {
    let domain = &start.domain;
    let location = location.split('#').next()?;
    let first_segment = location.split(['/', '?']).next()?;

    let url = if first_segment.contains(':') {
        location.to_owned()
    } else if location.starts_with("//") {
        format!("https:{location}")
    } else if location.starts_with('/') {
        format!("https://{domain}{location}")
    } else {
        let file = path.split('?').next()?;
        let directory = &file[..=file.rfind('/')?];
        format!("https://{domain}{directory}{}", location.trim_start_matches("./"))
    };

    let url: Uri = url.parse().ok()?;
    let is_own = url.host()?.eq_ignore_ascii_case(domain.as_str())
        && url.port_u16().is_none_or(|port| port == 443)
        && start.contains(url.path())
        && !url.path().contains("/.");
    if !is_own {
        return None;
    }
    Some(url.query().map_or(url.path().to_owned(), |query| format!("{}?{query}", url.path())))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::net::Ipv4Addr;

    use tokio::{
        io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
        net::TcpListener,
    };
    use weft_test_support::wait::TIMEOUT;

    use super::*;

    /// Answers one request as the application of its domain would.
    async fn serve(stream: TcpStream) {
        let mut stream = BufReader::new(stream);
        let mut request = String::new();
        while !request.ends_with("\r\n\r\n") {
            assert!(stream.read_line(&mut request).await.unwrap() > 0);
        }

        let host = request.lines().find_map(|line| line.strip_prefix("host: ")).unwrap();
        let port = stream.get_ref().local_addr().unwrap().port();
        let to_own_port = format!("302 Found\r\nLocation: http://port.test:{port}/en/");
        let head = match (host, request.split(' ').nth(1).unwrap()) {
            _ if !request.contains("x-forwarded-proto: https") => "400 Bad Request",
            ("wiki.test", "/") => "301 Moved\r\nLocation: https://wiki.test/wiki/Main",
            ("wiki.test", "/wiki/Main") => "500 Broken",
            ("sso.test", "/") => "302 Found\r\nLocation: https://wiki.test/wiki/Main",
            ("loop.test", "/") | ("shop.test", "/api/") => "302 Found\r\nLocation: /login",
            ("loop.test", "/login") => "302 Found\r\nLocation: /",
            ("cookie.test", "/") if request.contains("cookie: seen=1\r") => "200 OK",
            ("cookie.test", "/") => "302 Found\r\nLocation: /\r\nSet-Cookie: seen=1; Secure",
            ("shop.test", "/api") => "301 Moved\r\nLocation: /api/",
            ("port.test", "/") => &to_own_port,
            ("stream.test", "/") => "200 OK",
            _ => return,
        };

        // Without a length, the body never ends.
        stream.write_all(format!("HTTP/1.1 {head}\r\n\r\n").as_bytes()).await.unwrap();
        let _ = stream.read_line(&mut request).await;
    }

    #[tokio::test]
    async fn answer_is_that_of_the_last_page_within_the_domain() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            loop {
                tokio::spawn(serve(listener.accept().await.unwrap().0));
            }
        });

        let own_port = Answer::OwnPort(address.port()).shown();
        let expected = [
            ("closed.test", "no response (connection closed before message completed)"),
            ("cookie.test", "200 OK"),
            ("loop.test", "an endless series of redirects"),
            ("port.test", own_port.as_str()),
            ("shop.test/api", "302 Found"),
            ("sso.test", "302 Found"),
            ("stream.test", "200 OK"),
            ("wiki.test", "500 Internal Server Error"),
        ];
        let ports = expected.map(|(domain, _)| (domain.parse().unwrap(), address.port())).into();
        let answers = request_all(&[address.ip()].into(), &ports, TIMEOUT).await;
        let shown: Vec<String> = answers.values().map(Answer::shown).collect();
        assert_eq!(shown, expected.map(|(_, text)| text));
    }

    #[tokio::test(start_paused = true)]
    async fn replica_that_hangs_gets_no_more_than_its_time() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();

        let ports = [("shop.test".parse().unwrap(), address.port())].into();
        let answers = request_all(&[address.ip()].into(), &ports, Duration::from_secs(10)).await;
        let shown: Vec<String> = answers.values().map(Answer::shown).collect();
        assert_eq!(shown, ["no response (it has taken more than 10 s)"]);
    }

    #[test]
    fn only_redirects_within_the_domain_are_followed() {
        let domain = "shop.test".parse().unwrap();
        for (location, path) in [
            ("/login?next=/#top", Some("/login?next=/")),
            ("./setup", Some("/app/setup")),
            ("index.php?url=http://a", Some("/app/index.php?url=http://a")),
            ("https://SHOP.test", Some("/")),
            ("http://shop.test/a", Some("/a")),
            ("//shop.test:443/a", Some("/a")),
            ("https://shop.test:8443/a", None),
            ("https://shop.test.example/a", None),
            ("//other.test/a", None),
            ("../a", None),
            ("mailto:me", None),
            ("/a b", None),
        ] {
            assert_eq!(path_within(&domain, "/app/start?a=/b", location).as_deref(), path, "{location}");
        }
    }
}
