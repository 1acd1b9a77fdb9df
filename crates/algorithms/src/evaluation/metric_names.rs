//! What the name of a metric implies: the direction in which it improves, and whether it can be pooled.

use super::MetricGoal;

const MINIMISED: &str = "loss losses logloss error errors err mae mse rmse nrmse msle rmsle mape smape wmape mase medae \
    nll bce ce xent crossentropy perplexity ppl bpc bpb brier ece mce wer cer ter eer fpr fnr fdr hd hausdorff assd asd \
    distance divergence deviance kl kld fid kid lpips crps hinge huber hamming cost regret misclassification l1 l2";
const MAXIMISED: &str = "accuracy acc auc auroc rocauc auprc aupr prauc ap map precision recall sensitivity specificity \
    f1 f2 fbeta fscore f1score dice dsc iou miou jaccard mcc matthews kappa r2 correlation corr pearson spearman \
    concordance cindex bleu rouge rougel meteor ndcg mrr psnr ssim reward pass match ppv npv tpr tnr top likelihood";
/// Statistics of ranks, which are never a ratio of sums over rows.
const RANK_BASED: &str =
    "auc auroc rocauc auprc aupr prauc averageprecision spearman concordance cindex median";

/// Splits a name into lower-case words, at punctuation and in camel case.
fn words(name: &str) -> Vec<String> {
    let mut spaced = String::new();
    let mut previous = ' ';
    for character in name.chars() {
        if character.is_ascii_uppercase() && !previous.is_ascii_uppercase() {
            spaced.push(' ');
        }
        spaced.push(if character.is_ascii_alphanumeric() { character.to_ascii_lowercase() } else { ' ' });
        previous = character;
    }
    spaced.split_whitespace().map(str::to_owned).collect()
}

/// Returns whether a listed term is a word of the name, a word with a number such as `hd95`, or two adjacent words.
fn mentions(name: &str, terms: &str) -> bool {
    let words = words(name);
    terms.split_whitespace().any(|term| {
        words.iter().any(|word| word == term || word.trim_end_matches(|c: char| c.is_ascii_digit()) == term)
            || words.windows(2).any(|pair| pair.concat() == term)
    })
}

impl MetricGoal {
    /// Returns the direction that a metric's name implies, or `None` if the name is unknown or ambiguous.
    pub fn from_name(name: &str) -> Option<Self> {
        let is_loss = mentions(name, "loss error err") || name.to_ascii_lowercase().ends_with("loss");
        let is_minimised = match (mentions(name, MINIMISED), mentions(name, MAXIMISED)) {
            // For example, `dice_loss` and `top1_error`.
            _ if is_loss => true,
            (minimised, maximised) if minimised == maximised => return None,
            (minimised, _) => minimised,
        };
        // As in `neg_log_loss` and `negative_log_likelihood`, but not in `recall_negative`, which names a class.
        let is_negated = mentions(
            name,
            "neglog negmean negroot negmedian negbrier negloss negmse negmae negrmse negativelog",
        );
        Some(if is_minimised == is_negated { Self::Max } else { Self::Min })
    }
}

/// Returns whether a metric of this name cannot be pooled by adding sums and weights.
pub(super) fn is_rank_based(name: &str) -> bool {
    mentions(name, RANK_BASED) && !mentions(name, "loss")
}

/// Removes a prefix such as `val_`, as the adapters of trainers do.
pub(super) fn without_split_prefix(name: &str) -> &str {
    let strip = |prefix: &&str| name.strip_prefix(*prefix)?.strip_prefix(['_', '/']);
    ["val", "valid", "validation", "eval", "test"].iter().find_map(strip).unwrap_or(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_imply_a_direction_or_none() {
        let cases = [
            (
                "val_loss hd95 test_logloss dice_loss top1_error eval/wer MeanSquaredError BCELoss cross_entropy",
                Some(MetricGoal::Min),
            ),
            ("negative_log_likelihood calibration_error brier train_loss perplexity", Some(MetricGoal::Min)),
            (
                "accuracy val_auroc BinaryF1Score dice/3 r2 neg_log_loss recall_negative c_index rouge1",
                Some(MetricGoal::Max),
            ),
            ("score glossary terror tpr_at_fpr", None),
        ];
        for (names, goal) in cases {
            names.split(' ').for_each(|name| assert_eq!(MetricGoal::from_name(name), goal, "{name}"));
        }
    }
}
