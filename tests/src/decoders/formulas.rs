//! Fuzzes the formulas of regressions and the expressions of filters and derived columns. Sites parse both.

use expressions::{Expression, Type, Value};
use spec::RunSpec;

pub(super) const SAMPLES: [&str; 6] = [
    "ill ~ age * sex + log(crp) + I(age^2) + factor(ward) - 1",
    "cbind(ill, well) ~ (age + `blood pressure` + sex)^2 + offset(log(days))",
    "Surv(start, stop, died) ~ arm + age:sex + strata(site)",
    "age >= 18 AND ward IN ('a', 'b') AND crp IS NOT NULL",
    "CASE WHEN weight / (height * height) > 30 THEN 1 ELSE coalesce(crp, 0) END",
    "lower(trim(code)) LIKE 'i2%' OR substring(code, 1, 3) = 'E11'",
];

pub(super) fn formula(data: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(data) else { return false };
    let models = ["kind = 'glm'\nfamily = 'logistic'", "kind = 'cox'"].map(|kind| is_model(kind, text));
    is_expression(text) || models.contains(&true)
}

fn is_model(kind: &str, text: &str) -> bool {
    // A JSON string is also a TOML string.
    let formula = serde_json::Value::from(text);
    super::wire::round_trips(RunSpec::from_toml(&format!(
        "name = 'r'\n[data]\nname = 'ward'\n[analysis]\n{kind}\nformula = {formula}"
    )))
}

fn is_expression(text: &str) -> bool {
    let Ok(expression) = Expression::parse(text) else { return false };
    let again = Expression::parse(&expression.to_string()).expect("a printed expression parses");
    assert_eq!(again.columns(), expression.columns());
    let columns = expression.columns().len();
    for (kind, value) in [
        (Type::Unknown, Value::Null),
        (Type::Number, Value::Number(-2.5)),
        (Type::Number, Value::Number(1e308)),
        (Type::Boolean, Value::Boolean(true)),
        (Type::Date, Value::Date(19_000.0)),
        (Type::Text, Value::Text("Zürich ")),
        (Type::Code, Value::Code(250.1, "250.10")),
    ] {
        if expression.check(&vec![kind; columns]).is_ok() {
            std::hint::black_box(expression.evaluate(&vec![value; columns]));
        }
    }
    true
}
