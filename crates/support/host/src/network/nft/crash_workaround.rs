//! Before it changes anything, nft reads the sets of all tables. Versions up to 1.1.1 crash on a set that a later one has created, as
//! a pod on the host network can (kubernetes/kubernetes#136786). They read only one table if the script ends by listing it.

use rustix::process::Signal;

/// Listed in place of a table that the script deletes. The kernel removes it when its owner, nft, exits.
const SCRATCH_PREFIX: &str = "skiff-scratch";

pub(super) fn is_crash(signal: i32) -> bool {
    [Signal::SEGV, Signal::ABORT].map(Signal::as_raw).contains(&signal)
}

/// The script with such a listing at its end.
pub(super) fn rewrite(script: &str) -> String {
    let mut remaining = Vec::new();
    let mut deleted = "";
    for line in script.lines() {
        let words: Vec<&str> = line.split_whitespace().take(4).collect();
        match words[..] {
            ["delete", "table", family, name] => {
                remaining.retain(|table| *table != (family, name));
                deleted = name;
            }
            ["table", family, name, ..]
            | ["add" | "delete" | "flush" | "insert", _, family @ ("ip" | "ip6" | "inet" | "bridge"), name]
                if !remaining.contains(&(family, name)) =>
            {
                remaining.push((family, name));
            }
            _ => {}
        }
    }

    if let Some((family, name)) = remaining.first() {
        return format!("{script}\nlist table {family} {name}\n");
    }

    // Several components may do this at once, so each has a name of its own.
    let scratch = format!("table ip {SCRATCH_PREFIX}-{deleted}");
    format!("{script}\nadd {scratch} {{ flags owner; }}\nlist {scratch}\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_listed_table_exists_at_the_end_of_the_script() {
        for (script, listed) in [
            ("add rule ip6 a c accept", "ip6 a"),
            ("add table ip a\ndelete table ip a\ntable ip a {\n  add @set { ip saddr }\n}", "ip a"),
            ("add table bridge a\ndelete table bridge a\nflush table inet a", "inet a"),
            ("add table ip a\ndelete table ip a", "ip skiff-scratch-a"),
        ] {
            let rewritten = rewrite(script);
            assert!(rewritten.ends_with(&format!("\nlist table {listed}\n")), "{rewritten:?}");
        }
    }
}
