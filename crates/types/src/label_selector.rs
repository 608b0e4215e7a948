//! Label selectors, in the syntax of Kubernetes.

use std::collections::BTreeMap;
use std::str::FromStr;

use crate::Rejection;

const BYTES_MAX: usize = 1024;

/// Conditions that labels must all meet. An empty selector matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LabelSelector(Vec<Condition>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Condition {
    key: String,
    /// Empty for any value.
    values: Vec<String>,
    is_negated: bool,
}

impl LabelSelector {
    /// Whether the labels meet all conditions. A missing label meets a negated one.
    #[must_use]
    pub fn matches(&self, labels: &BTreeMap<String, String>) -> bool {
        self.0.iter().all(|Condition { key, values, is_negated }| {
            let has = labels.get(key).is_some_and(|own| values.is_empty() || values.contains(own));
            has != *is_negated
        })
    }
}

impl FromStr for LabelSelector {
    type Err = Rejection;

    fn from_str(text: &str) -> Result<Self, Rejection> {
        if text.trim().is_empty() {
            return Ok(Self::default());
        }
        let mut is_in_list = false;
        let parts = text.split(|c| {
            is_in_list = c == '(' || is_in_list && c != ')';
            c == ',' && !is_in_list
        });
        let parsed = (text.len() <= BYTES_MAX).then(|| parts.map(condition).collect()).flatten();
        parsed.map(Self).ok_or_else(|| {
            let accepted = format!(
                "at most {BYTES_MAX} bytes of comma-separated conditions: k, !k, k=v, k!=v, \
                 k in (v,w) or k notin (v,w)"
            );
            Rejection::new(text, accepted)
        })
    }
}

fn condition(text: &str) -> Option<Condition> {
    let text = text.trim();
    let (key, values, is_negated) = if let Some((head, list)) = text.split_once('(') {
        let (key, operator) = head.trim_end().rsplit_once(' ')?;
        let is_negated = ["in", "notin"].iter().position(|known| *known == operator)? == 1;
        (key, list.strip_suffix(')')?.split(',').collect(), is_negated)
    } else if let Some((key, value)) = text.split_once("!=") {
        (key, vec![value], true)
    } else if let Some((key, value)) = text.split_once('=') {
        (key, vec![value.strip_prefix('=').unwrap_or(value)], false)
    } else {
        (text.strip_prefix('!').unwrap_or(text), Vec::new(), text.starts_with('!'))
    };
    let word = |text: &str| {
        let is_plain = !text.contains(|c: char| c.is_control() || "=!()".contains(c));
        is_plain.then(|| text.trim().to_owned())
    };
    let key = word(key).filter(|key| !key.is_empty() && !key.contains(' '))?;
    Some(Condition {
        key,
        values: values.into_iter().map(word).collect::<Option<_>>()?,
        is_negated,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_operator_selects() {
        let labels = [("env", "prod"), ("web", "")].map(|(k, v)| (k.into(), v.into())).into();
        let matches = |text: &str| text.parse::<LabelSelector>().unwrap().matches(&labels);
        for text in ["", "web", "!db", "env==prod, web=", "db!=x", "env in (dev, prod),web"] {
            assert!(matches(text), "{text}");
        }
        for text in ["db", "!web", "env=dev", "env!=prod", "env notin (prod)", "web,db in (a)"] {
            assert!(!matches(text), "{text}");
        }
        for bad in [",", "=a", "a b", "a in (b", "a on (b)", "!a=b", &"a".repeat(1025)] {
            assert!(bad.parse::<LabelSelector>().is_err(), "{bad}");
        }
    }
}
