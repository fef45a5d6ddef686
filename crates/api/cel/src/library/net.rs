//! The IP address and CIDR libraries. Parsing is strict: no leading zeros, zones or IPv4-mapped addresses.

use std::net::{IpAddr, Ipv6Addr};

use ipnet::IpNet;

use super::{Declaration, expect_str};
use crate::cost::Charge::{InRange, One, RangeInRange, Text as Walked};
use crate::opaque::Opaque;
use crate::value::{EvalError, Value};

pub(super) const DECLARATIONS: &[Declaration] = &[
    ("ip", "(string) -> net.IP", Walked(0), |_, args| parse_ip(expect_str(&args[0])?).map(ip_value)),
    ("isIP", "(string) -> bool", Walked(0), |_, args| {
        Ok(Value::Bool(parse_ip(expect_str(&args[0])?).is_ok()))
    }),
    ("ip.isCanonical", "(string) -> bool", Walked(0), |_, args| {
        let source = expect_str(&args[0])?;
        Ok(Value::Bool(parse_ip(source)?.to_string() == source))
    }),
    ("family", "net.IP.() -> int", One, |_, args| {
        Ok(Value::Int(if expect_ip(&args[0])?.is_ipv4() { 4 } else { 6 }))
    }),
    ("isUnspecified", "net.IP.() -> bool", One, |_, args| {
        Ok(Value::Bool(expect_ip(&args[0])?.is_unspecified()))
    }),
    ("isLoopback", "net.IP.() -> bool", One, |_, args| Ok(Value::Bool(expect_ip(&args[0])?.is_loopback()))),
    ("isLinkLocalMulticast", "net.IP.() -> bool", One, |_, args| {
        Ok(Value::Bool(match expect_ip(&args[0])? {
            IpAddr::V4(ip) => ip.octets()[..3] == [224, 0, 0],
            IpAddr::V6(ip) => ip.segments()[0] & 0xff0f == 0xff02,
        }))
    }),
    ("isLinkLocalUnicast", "net.IP.() -> bool", One, |_, args| {
        Ok(Value::Bool(match expect_ip(&args[0])? {
            IpAddr::V4(ip) => ip.is_link_local(),
            IpAddr::V6(ip) => ip.is_unicast_link_local(),
        }))
    }),
    ("isGlobalUnicast", "net.IP.() -> bool", One, |_, args| {
        let ip = expect_ip(&args[0])?;
        let local = match ip {
            IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast(),
            IpAddr::V6(ip) => ip.is_unicast_link_local(),
        };
        Ok(Value::Bool(!(local || ip.is_unspecified() || ip.is_loopback() || ip.is_multicast())))
    }),
    ("cidr", "(string) -> net.CIDR", Walked(0), |_, args| parse_cidr(expect_str(&args[0])?).map(cidr_value)),
    ("isCIDR", "(string) -> bool", Walked(0), |_, args| {
        Ok(Value::Bool(parse_cidr(expect_str(&args[0])?).is_ok()))
    }),
    ("containsIP", "net.CIDR.(net.IP) -> bool", InRange { parses_text: false }, |_, args| {
        Ok(Value::Bool(expect_cidr(&args[0])?.contains(&expect_ip(&args[1])?)))
    }),
    ("containsIP", "net.CIDR.(string) -> bool", InRange { parses_text: true }, |_, args| {
        Ok(Value::Bool(expect_cidr(&args[0])?.contains(&parse_ip(expect_str(&args[1])?)?)))
    }),
    ("containsCIDR", "net.CIDR.(net.CIDR) -> bool", RangeInRange { parses_text: false }, |_, args| {
        Ok(Value::Bool(expect_cidr(&args[0])?.contains(&expect_cidr(&args[1])?)))
    }),
    ("containsCIDR", "net.CIDR.(string) -> bool", RangeInRange { parses_text: true }, |_, args| {
        Ok(Value::Bool(expect_cidr(&args[0])?.contains(&parse_cidr(expect_str(&args[1])?)?)))
    }),
    ("ip", "net.CIDR.() -> net.IP", One, |_, args| Ok(ip_value(expect_cidr(&args[0])?.addr()))),
    ("masked", "net.CIDR.() -> net.CIDR", One, |_, args| Ok(cidr_value(expect_cidr(&args[0])?.trunc()))),
    ("prefixLength", "net.CIDR.() -> int", One, |_, args| {
        Ok(Value::Int(i64::from(expect_cidr(&args[0])?.prefix_len())))
    }),
];

fn ip_value<'a>(address: IpAddr) -> Value<'a> {
    Value::opaque(Opaque::Ip(address))
}

fn cidr_value<'a>(cidr: IpNet) -> Value<'a> {
    Value::opaque(Opaque::Cidr(cidr))
}

fn parse_ip(source: &str) -> Result<IpAddr, EvalError> {
    let parsed: Result<IpAddr, _> = source.parse();
    match parsed {
        Ok(IpAddr::V6(ip)) if ip.to_ipv4_mapped().is_some() => {
            Err(EvalError::failed(format!("IPv4-mapped IPv6 address {source:?} is not allowed")))
        }
        Ok(ip) => Ok(ip),
        Err(_) if has_zone(source) => {
            Err(EvalError::failed(format!("IP address {source:?} with zone value is not allowed")))
        }
        Err(_) => {
            Err(EvalError::failed(format!("IP Address {source:?} parse error during conversion from string")))
        }
    }
}

fn has_zone(source: &str) -> bool {
    source
        .split_once('%')
        .is_some_and(|(address, zone)| !zone.is_empty() && address.parse::<Ipv6Addr>().is_ok())
}

fn parse_cidr(source: &str) -> Result<IpNet, EvalError> {
    const FAILED: &str = "network address parse error during conversion from string";

    let parse_error = || EvalError::failed(format!("{FAILED}: {source:?}"));
    let (address, prefix) = source.split_once('/').ok_or_else(parse_error)?;
    let address: IpAddr = address.parse().map_err(|_| parse_error())?;
    if address.to_canonical() != address {
        return Err(EvalError::failed(format!(
            "{FAILED}: IPv4-mapped IPv6 address {source:?} is not allowed"
        )));
    }

    let has_leading_zero = prefix != "0" && prefix.starts_with('0');
    if has_leading_zero || !prefix.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(parse_error());
    }

    let prefix_length = prefix.parse().map_err(|_| parse_error())?;
    IpNet::new(address, prefix_length).map_err(|_| parse_error())
}

fn expect_ip(value: &Value<'_>) -> Result<IpAddr, EvalError> {
    let Opaque::Ip(ip) = super::expect_opaque(value)? else { return Err(EvalError::NoOverload) };
    Ok(*ip)
}

fn expect_cidr(value: &Value<'_>) -> Result<IpNet, EvalError> {
    let Opaque::Cidr(cidr) = super::expect_opaque(value)? else { return Err(EvalError::NoOverload) };
    Ok(*cidr)
}
