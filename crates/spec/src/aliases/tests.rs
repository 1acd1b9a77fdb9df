//! Tests that both spellings of a run file give the same run.

use super::*;
use crate::RunSpec;

const BUILT_IN: &str = "name='r'\nrounds=2\nmodel.kind='mlp'\ndata.name='d'\n";

/// Run files in which `{released|standard}` marks each alias.
fn templates() -> [String; 5] {
    [
        format!(
            "{BUILT_IN}cohort.{{deadline_s|timeout_s}}=9\n{{vetting|update_validation}}.max_norm=2.0\n\
             [{{personal|personalisation}}]\ntensors=['*.bias']\n[evaluation]\nfederated=true\n\
             {{deadline_s|timeout_s}}=8\n{{tuned|fine_tuning_epochs}}=1"
        ),
        "name='r'\nrounds=2\nmodel.kind='{external|custom}'\nmodel.name='m'".to_owned(),
        "name='r'\nrounds=2\ndata.name='d'\nmodel={kind='black-box',provider='p',classes=2,prompt.kind='frame'}\n\
         [local]\nsteps=1\n[local.estimate]\n{draws|directions}=3\n{law|distribution}='segmented'\n{reach|perturbation}=0.5"
            .to_owned(),
        format!(
            "{BUILT_IN}mode='decentralised'\nalgorithm.kind='dpsgd'\n[topology]\nkind='ring'\nnodes=3\n\
             {{deadline_s|timeout_s}}=4.0"
        ),
        "name='r'\ndata.name='d'\nanalysis.kind='describe'\ncohort.{deadline_s|timeout_s}=9".to_owned(),
    ]
}

/// Writes a template in released or in standard names.
fn spell(template: &str, name: fn(&Alias) -> &'static str) -> String {
    RUN_FILE.all().iter().fold(template.to_owned(), |text, alias| {
        text.replace(&format!("{{{}|{}}}", alias.released, alias.standard), name(alias))
    })
}

fn translated(aliases: Aliases, text: &str) -> Result<toml::Table, SpecError> {
    let mut table: toml::Table = text.parse().unwrap();
    aliases.translate(&mut table, &[]).map(|()| table)
}

#[test]
fn both_spellings_give_the_same_bytes() {
    for template in templates() {
        let [released, standard] = [Alias::released, Alias::standard].map(|name| spell(&template, name));
        assert_ne!(released, standard);
        assert_eq!(translated(RUN_FILE, &standard).unwrap(), released.parse().unwrap());
        let [released, standard] = [released, standard].map(|text| RunSpec::from_toml(&text).unwrap());
        assert_eq!(released.to_json(), standard.to_json());
    }
}

#[test]
fn every_key_under_both_names_is_an_error_that_names_both() {
    for aliases in [RUN_FILE, CONFIGURATION] {
        for Alias { section, released, standard, .. } in aliases.keys() {
            let prefix = format!("{}.", section.replace('*', "ward"));
            let prefix = prefix.trim_start_matches('.');
            let (old, new) = (format!("{prefix}{released}=1\n"), format!("{prefix}{standard}=1\n"));
            assert_eq!(translated(aliases, &new).unwrap(), old.parse().unwrap());
            let error = translated(aliases, &(old + &new)).unwrap_err();
            assert!(error.detail.contains(&format!("`{standard}` and `{released}`")), "{error}");
        }
    }
    let error = RunSpec::from_toml(&format!("{BUILT_IN}cohort={{deadline_s=1,timeout_s=1}}")).unwrap_err();
    assert!(error.to_string().contains("cohort.timeout_s: `timeout_s` and `deadline_s`"), "{error}");
}

#[test]
fn names_that_the_user_chose_are_not_translated() {
    for (aliases, text) in [
        (RUN_FILE, "model={kind='pretrained',options={timeout_s=1,kind='custom'}}\ndata.variables.class={}"),
        (CONFIGURATION, "rules.custom.command=['x']\ndata.exclude.columns.exclude='a'\noidc.timeout_s=1"),
    ] {
        assert_eq!(translated(aliases, text).unwrap(), text.parse().unwrap());
    }
}

#[test]
fn errors_use_standard_names_and_keep_their_line() {
    for (keys, expected) in [
        ("cohort.timeout_s=0", "cohort.timeout_s: "),
        ("cohort.deadline_s=0", "cohort.timeout_s: "),
        ("cohort.timeout=1", "did you mean `timeout_s`"),
        ("cohort.deadline=1", "did you mean `timeout_s`"),
        ("local.deadline_s=1", "unknown field `deadline_s`"),
        ("personalization.tensors=[]", "did you mean `personalisation`"),
        ("algorithm.kind='custon'", "did you mean `custom`"),
        ("[update_validation]\nmax_norm='x'", "line 6"),
    ] {
        let error = RunSpec::from_toml(&format!("{BUILT_IN}{keys}")).unwrap_err().to_string();
        assert!(error.contains(expected) && !error.contains("`vetting`"), "{keys}: {error}");
    }
}
