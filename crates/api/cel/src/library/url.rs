//! URLs: absolute ones, or absolute paths.

use std::collections::BTreeMap;
use std::rc::Rc;

use api_machinery::query::undecoded_pairs;
use small_code::CollectBTree;

use super::{Declaration, Outcome, expect_str};
use crate::cost::Charge::{One, Parse, Text as Walked};
use crate::meter::Meter;
use crate::opaque::{Opaque, Url, percent_decode};
use crate::value::{EvalError, Key, Map, Text, Value};

pub(super) const DECLARATIONS: &[Declaration] = &[
    ("url", "(string) -> kubernetes.URL", Walked(0), |_, args| {
        let source = expect_str(&args[0])?;
        let url = Url::parse(source).ok_or_else(|| {
            EvalError::failed(format!("URL parse error during conversion from string: {source}"))
        })?;
        Ok(Value::opaque(Opaque::Url(url)))
    }),
    ("isURL", "(string) -> bool", Parse, |_, args| {
        Ok(Value::Bool(Url::parse(expect_str(&args[0])?).is_some()))
    }),
    ("getScheme", "kubernetes.URL.() -> string", One, |_, args| {
        expect_url(args).map(|url| Value::text(url.scheme.as_str()))
    }),
    ("getHost", "kubernetes.URL.() -> string", One, |_, args| {
        expect_url(args).map(|url| Value::text(url.host.as_str()))
    }),
    ("getHostname", "kubernetes.URL.() -> string", One, |_, args| {
        expect_url(args).map(|url| Value::text(url.host_parts().name))
    }),
    ("getPort", "kubernetes.URL.() -> string", One, |_, args| {
        expect_url(args).map(|url| Value::text(url.host_parts().port))
    }),
    ("getEscapedPath", "kubernetes.URL.() -> string", One, |_, args| {
        expect_url(args).map(|url| Value::text(url.path.as_str()))
    }),
    ("getQuery", "kubernetes.URL.() -> map(string, list(string))", One, query),
];

fn expect_url<'v>(args: &'v [Value<'_>]) -> Result<&'v Url, EvalError> {
    let Opaque::Url(url) = super::expect_opaque(&args[0])? else { return Err(EvalError::NoOverload) };
    Ok(url)
}

fn query<'a>(meter: &mut Meter<'a>, args: &[Value<'a>]) -> Outcome<'a> {
    let url = expect_url(args)?;
    meter.charge_text(url.query.len())?;

    let decode = |text: &str| if text.contains(';') { None } else { percent_decode(&text.replace('+', " ")) };
    let mut values: BTreeMap<String, Vec<Value<'a>>> = BTreeMap::new();
    for (key, value) in undecoded_pairs(&url.query) {
        // Pairs that are not well formed are left out, as upstream does.
        if let (Some(key), Some(value)) = (decode(key), decode(value)) {
            values.entry(key).or_default().push(Value::text(value));
        }
    }

    let entries =
        values.into_iter().map(|(key, list)| (Key::String(Text::Owned(key.into())), Value::list(list)));
    Ok(Value::Map(Map::Owned(Rc::new(entries.collect_btree()))))
}
