//! Which gaps in the final scores are warnings.

use super::{facts, model, spec};
use crate::{FinalScores, Outcome, Participation, summarise};
use algorithms::evaluation::{UnscoredSite, UnscoredSites};
use causes::Code;
use proto::event::RunEvent;

/// Returns the warning for a run of the sites `big`, `mid` and `tiny`. The site `idle` is expected, but has not trained.
fn warning(keys: &str, gaps: &[UnscoredSite], unnamed: usize) -> Option<String> {
    let mut participation = Participation::default();
    for (site, examples) in [("big", 600), ("mid", 370), ("tiny", 30)] {
        let event = RunEvent::UpdateApplied {
            round: 0,
            worker: site.into(),
            examples,
            train_loss: None,
            seconds: 1.0,
        };
        participation.observe(&event);
    }
    let model_digest = proto::digest::Digest([0; 32]);
    participation.observe(&RunEvent::RoundCommitted { round: 0, participants: 3, model_digest });
    participation.expect_invited("idle");
    let scores = FinalScores { figures: [("loss".to_owned(), 0.5)].into(), ..FinalScores::default() };
    let Outcome::Model(mut model) = model(&[], Some(scores)) else { unreachable!() };
    model.unscored = UnscoredSites::new(gaps.to_vec(), unnamed);
    let summary = summarise(&spec(keys), facts(&participation, Outcome::Model(model)));
    assert_eq!(
        summary.missing_sites(),
        Some("the result lacks 1 of 4 sites: idle (invited, but not joined yet)")
    );
    assert!(!summary.for_sites().to_json().contains("mid"));
    summary.warnings.into_iter().find(|found| found.cause.is(Code::ScoresIncomplete)).map(|found| found.text)
}

const PRIVATE: &str = "privacy={mechanism='dp_sgd',unit='record',adjacency='zero_out',sampling={kind='poisson',rate=0.1},noise_multiplier=1.0,clip_norm=1.0,delta=1e-5}\nlocal={steps=1}";

#[test]
fn a_lost_site_is_a_warning_if_it_has_contributed() {
    for keys in ["", "secure={}", PRIVATE] {
        let found = warning(keys, &[UnscoredSite::lost("tiny", "not connected")], 0);
        assert_eq!(found.unwrap(), "the scores lack 1 of 3 contributing sites: tiny (not connected)");
        assert_eq!(warning(keys, &[UnscoredSite::lost("idle", "not connected")], 0), None);
    }
}

#[test]
fn withheld_scores_are_a_warning_unless_the_site_is_tiny_or_the_run_is_private() {
    let withheld = |keys, site| warning(keys, &[UnscoredSite::declined(site, "policy")], 0);
    assert_eq!(withheld("", "mid").unwrap(), "the scores lack 1 of 3 contributing sites: mid (policy)");
    assert!(withheld("secure={}", "tiny").is_some(), "masks hide its size");
    assert_eq!([withheld("", "tiny"), withheld(PRIVATE, "mid")], [None, None]);
}

#[test]
fn a_site_without_the_metric_of_a_masked_sum_is_only_counted() {
    let found = warning("secure={}", &[], 1);
    assert_eq!(found.unwrap(), "the scores lack 1 of 3 contributing sites: 1 site not named");
}

#[test]
fn a_lost_evaluation_is_a_warning_although_the_final_model_has_scores() {
    let warning = |gap: UnscoredSite| {
        let scores = FinalScores { figures: [("loss".to_owned(), 0.5)].into(), ..FinalScores::default() };
        let Outcome::Model(mut model) = model(&[], Some(scores)) else { unreachable!() };
        model.empty_evaluations =
            [1, 4].map(|round| (round, UnscoredSites::new(vec![gap.clone()], 0))).into();
        let summary = summarise(&spec("secure={}"), facts(&Participation::default(), Outcome::Model(model)));
        summary
            .warnings
            .into_iter()
            .find(|found| found.cause.is(Code::ScoresIncomplete))
            .map(|found| found.text)
    };
    assert_eq!(
        warning(UnscoredSite::lost("far", "not connected")).unwrap(),
        "the sites' evaluation was lost in rounds 1, 4, for lack of far (not connected)"
    );
    assert_eq!(warning(UnscoredSite::declined("far", "policy")), None);
}
