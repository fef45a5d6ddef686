//! Values as Go prints them, where upstream's events and conditions contain them.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

pub(crate) fn label_selector(selector: Option<&LabelSelector>) -> String {
    let Some(selector) = selector else { return "nil".to_owned() };

    let pairs = selector.match_labels.iter().flatten();
    let labels: String = pairs.map(|(key, value)| format!("{key}: {value},")).collect();

    let mut expressions = String::new();
    for expression in selector.match_expressions.iter().flatten() {
        let values = expression.values.as_deref().unwrap_or_default().join(" ");
        expressions += &format!(
            "LabelSelectorRequirement{{Key:{},Operator:{},Values:[{values}],}},",
            expression.key, expression.operator
        );
    }

    format!(
        "&LabelSelector{{MatchLabels:map[string]string{{{labels}}},MatchExpressions:[]LabelSelectorRequirement{{{expressions}}},}}"
    )
}
