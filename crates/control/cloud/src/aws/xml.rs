//! Reads the XML responses of the query APIs by element name, ignoring namespaces.

use roxmltree::{Document, Node, ParsingOptions};

use crate::provider::ProviderError;

/// The most XML nodes in a response; more than any page has.
const MAX_XML_NODES: u32 = 2_000_000;

/// Parses a response.
pub fn parse(text: &str) -> Result<Document<'_>, ProviderError> {
    let options = ParsingOptions { nodes_limit: MAX_XML_NODES, ..ParsingOptions::default() };
    Document::parse_with_options(text, options)
        .map_err(|error| ProviderError::Transient(format!("the AWS response is not valid XML: {error}")))
}

/// The first child element with this name.
pub fn child<'a, 'i>(node: Node<'a, 'i>, name: &str) -> Option<Node<'a, 'i>> {
    node.children().find(|child| child.tag_name().name() == name)
}

fn descend<'a, 'i>(mut node: Node<'a, 'i>, path: &[&str]) -> Option<Node<'a, 'i>> {
    for name in path {
        node = child(node, name)?;
    }
    Some(node)
}

/// The text of an element somewhere below, by the names on the way; empty if there is none.
pub fn text<'a>(node: Node<'a, '_>, path: &[&str]) -> &'a str {
    descend(node, path).and_then(|element| element.text()).unwrap_or("").trim()
}

/// The elements of a nested list: `item` in EC2's responses, `member` in ELB's.
pub fn items<'a, 'i>(node: Node<'a, 'i>, path: &[&str]) -> Vec<Node<'a, 'i>> {
    let Some(list) = descend(node, path) else { return Vec::new() };
    list.children().filter(|child| matches!(child.tag_name().name(), "item" | "member")).collect()
}

/// The value of a tag of a resource.
pub fn tag<'a>(node: Node<'a, '_>, key: &str) -> Option<&'a str> {
    let tag = items(node, &["tagSet"]).into_iter().find(|tag| text(*tag, &["key"]) == key)?;
    Some(text(tag, &["value"]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elements_are_found_by_their_names() {
        let response = "<R xmlns='urn:x'><set><item><a> 1 </a><tagSet><item><key>k</key><value>v</value></item></tagSet></item></set></R>";
        let document = parse(response).expect("XML");
        let found = items(document.root_element(), &["set"]);
        assert_eq!(found.len(), 1);
        assert_eq!(text(found[0], &["a"]), "1");
        assert_eq!((tag(found[0], "k"), tag(found[0], "other")), (Some("v"), None));
        assert_eq!(text(found[0], &["b", "c"]), "");
    }

    #[test]
    fn entity_expansion_and_invalid_xml_are_rejected() {
        for reply in ["", "{}", "<a><b></a>", "<!DOCTYPE a [<!ENTITY b 'c'>]><a>&b;</a>"] {
            assert!(matches!(parse(reply), Err(ProviderError::Transient(_))), "{reply}");
        }
    }
}
