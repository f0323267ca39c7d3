//! SOCKS version 5 (RFC 1928), anonymous or with username/password authentication (RFC 1929).

use super::{ProxyError, Target};
use crate::link::Io;
use std::net::SocketAddr;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use zeroize::Zeroizing;

const SOCKS_VERSION: u8 = 5;
const METHOD_NO_AUTH: u8 = 0;
const METHOD_PASSWORD: u8 = 2;
/// The method code with which the proxy rejects all offered authentication methods.
const METHOD_NONE_ACCEPTABLE: u8 = 255;
/// Version of the username/password subnegotiation (RFC 1929).
const PASSWORD_AUTH_VERSION: u8 = 1;
const COMMAND_CONNECT: u8 = 1;
const ADDRESS_IPV4: u8 = 1;
const ADDRESS_DOMAIN: u8 = 3;
const ADDRESS_IPV6: u8 = 4;

/// Requests a tunnel to `target`, authenticating if the proxy requires it. On success, the next byte of the stream
/// comes from the peer.
pub(super) async fn connect<S: Io>(
    stream: &mut S,
    target: &Target,
    credentials: Option<(&str, &str)>,
) -> Result<(), ProxyError> {
    let connect_request = build_request(target)?;
    let methods: &[u8] = if credentials.is_some() {
        &[SOCKS_VERSION, 2, METHOD_NO_AUTH, METHOD_PASSWORD]
    } else {
        &[SOCKS_VERSION, 1, METHOD_NO_AUTH]
    };
    send(stream, methods).await?;
    let [version, method] = receive(stream).await?;
    match (version, method, credentials) {
        (SOCKS_VERSION, METHOD_NO_AUTH, _) => {}
        (SOCKS_VERSION, METHOD_PASSWORD, Some(credentials)) => authenticate(stream, credentials).await?,
        // Many proxies reject all methods instead of selecting one that was not offered.
        (SOCKS_VERSION, METHOD_NONE_ACCEPTABLE, None) => return Err(ProxyError::AuthRequired("")),
        (SOCKS_VERSION, METHOD_NONE_ACCEPTABLE, Some(_)) => return Err(ProxyError::NoAcceptableMethod),
        _ => return Err(ProxyError::NotSocks),
    }
    send(stream, &connect_request).await?;
    let [version, reply, _, address_type] = receive(stream).await?;
    if version != SOCKS_VERSION {
        return Err(ProxyError::NotSocks);
    }
    if reply != 0 {
        return Err(reply_error(reply, target));
    }
    // Skip the bound address and port in the reply.
    let address_len = match address_type {
        ADDRESS_IPV4 => 4,
        ADDRESS_IPV6 => 16,
        ADDRESS_DOMAIN => usize::from(stream.read_u8().await.map_err(ProxyError::ConnectionClosed)?),
        _ => return Err(ProxyError::NotSocks),
    };
    let mut skipped = [0; 255 + 2];
    stream.read_exact(&mut skipped[..address_len + 2]).await.map(drop).map_err(ProxyError::ConnectionClosed)
}

async fn authenticate<S: Io>(stream: &mut S, (user, password): (&str, &str)) -> Result<(), ProxyError> {
    let length = |text: &str| match u8::try_from(text.len()) {
        Ok(length) if length > 0 => Ok(length),
        _ => Err(ProxyError::InvalidCredentialLength),
    };
    let mut message = Zeroizing::new(vec![PASSWORD_AUTH_VERSION, length(user)?]);
    message.extend_from_slice(user.as_bytes());
    message.push(length(password)?);
    message.extend_from_slice(password.as_bytes());
    send(stream, &message).await?;
    let [_, status] = receive(stream).await?;
    if status == 0 { Ok(()) } else { Err(ProxyError::AuthRejected("")) }
}

fn build_request(target: &Target) -> Result<Vec<u8>, ProxyError> {
    let mut message = vec![SOCKS_VERSION, COMMAND_CONNECT, 0];
    let port = match target {
        Target::Address(SocketAddr::V4(address)) => {
            message.push(ADDRESS_IPV4);
            message.extend_from_slice(&address.ip().octets());
            address.port()
        }
        Target::Address(SocketAddr::V6(address)) => {
            message.push(ADDRESS_IPV6);
            message.extend_from_slice(&address.ip().octets());
            address.port()
        }
        Target::Name(name, port) => {
            // A cluster URI's host is at most 253 bytes long.
            let length = u8::try_from(name.len()).map_err(|_| ProxyError::Unresolved(target.to_string()))?;
            message.extend_from_slice(&[ADDRESS_DOMAIN, length]);
            message.extend_from_slice(name.as_bytes());
            *port
        }
    };
    message.extend_from_slice(&port.to_be_bytes());
    Ok(message)
}

/// Maps an unsuccessful SOCKS reply code to an error.
fn reply_error(reply: u8, target: &Target) -> ProxyError {
    let unreachable = |description: &str| ProxyError::Unreachable {
        target: target.to_string(),
        response: format!("SOCKS reply {reply}: {description}"),
    };
    match reply {
        1 => unreachable("general failure"),
        2 => ProxyError::Forbidden { target: target.to_string(), code: " (SOCKS reply 2)" },
        3 => unreachable("network unreachable"),
        4 => unreachable("host unreachable"),
        5 => unreachable("connection refused"),
        6 => unreachable("TTL expired"),
        reply => ProxyError::SocksReply(reply),
    }
}

async fn send<S: Io>(stream: &mut S, message: &[u8]) -> Result<(), ProxyError> {
    stream.write_all(message).await.map_err(ProxyError::ConnectionClosed)?;
    stream.flush().await.map_err(ProxyError::ConnectionClosed)
}

async fn receive<S: Io, const N: usize>(stream: &mut S) -> Result<[u8; N], ProxyError> {
    let mut response = [0; N];
    stream.read_exact(&mut response).await.map_err(ProxyError::ConnectionClosed)?;
    Ok(response)
}
