//! Lengths of files and functions. Only lines of code count, so that no limit discourages a comment or a blank line.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use syn::spanned::Spanned;
use syn::visit::Visit;

const FILE_LIMIT: usize = 800;
const FUNCTION_LIMIT: usize = 70;

/// Findings for everything that is over its limit.
pub fn check(repository: &Path, files: &[PathBuf]) -> Result<Vec<String>> {
    let mut findings = Vec::new();
    for file in files {
        let long = find_long(&super::read(repository, file)?)
            .with_context(|| format!("cannot parse {}", file.display()))?;
        findings.extend(long.iter().map(|finding| format!("{}: {finding}", file.display())));
    }
    Ok(findings)
}

fn find_long(text: &str) -> Result<Vec<String>> {
    let mut lengths = Lengths { lines: text.lines().collect(), findings: Vec::new() };
    lengths.check("the file", 0..lengths.lines.len(), FILE_LIMIT);
    lengths.visit_file(&syn::parse_file(text)?);
    Ok(lengths.findings)
}

struct Lengths<'a> {
    lines: Vec<&'a str>,
    findings: Vec<String>,
}

impl Lengths<'_> {
    fn check(&mut self, name: &str, range: std::ops::Range<usize>, limit: usize) {
        let lines = self.lines[range].iter().map(|line| line.trim());
        let length = lines.filter(|line| !line.is_empty() && !line.starts_with("//")).count();
        if length > limit {
            self.findings.push(format!("{name} has {length} lines of code; the limit is {limit}"));
        }
    }

    fn check_function(&mut self, name: &syn::Ident, body: proc_macro2::Span) {
        self.check(&name.to_string(), body.start().line - 1..body.end().line, FUNCTION_LIMIT);
    }
}

impl<'ast> Visit<'ast> for Lengths<'_> {
    fn visit_item_fn(&mut self, function: &'ast syn::ItemFn) {
        self.check_function(&function.sig.ident, function.block.span());
        syn::visit::visit_item_fn(self, function);
    }

    fn visit_impl_item_fn(&mut self, function: &'ast syn::ImplItemFn) {
        self.check_function(&function.sig.ident, function.block.span());
        syn::visit::visit_impl_item_fn(self, function);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lines_of_code_make_a_function_long() {
        let dense = "    call();\n".repeat(FUNCTION_LIMIT - 1);
        let explained = "\n    // Why.\n    call();\n".repeat(FUNCTION_LIMIT - 2);
        let findings =
            find_long(&format!("fn dense() {{\n{dense}}}\nfn explained() {{\n{explained}}}\n")).unwrap();
        assert_eq!(findings, ["dense has 71 lines of code; the limit is 70"]);
    }
}
