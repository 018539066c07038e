# Writes R's answers to the cases that tests/published/formula_cases.py draws; run that module, which calls this.
# Arguments: a folder with table.csv and cases.tsv. Each line of answers.tsv has the rows, the deviance and a digest of
# the coefficients, which does not depend on their order. An empty line: R has no answer.
suppressMessages({library(survival); library(splines)})
folder <- commandArgs(TRUE)[1]
table <- read.csv(file.path(folder, "table.csv"), na.strings = "")
cases <- read.delim(file.path(folder, "cases.tsv"), quote = "", colClasses = "character")

answer <- function(method, text, where, derived) {
    d <- table
    if (nzchar(derived)) d$z <- eval(str2lang(derived), d)
    if (nzchar(where)) d <- d[which(eval(str2lang(where), d)), ]
    formula <- as.formula(text)
    if (method == "kaplan-meier") {
        fit <- survfit(formula, d)
        return(c(sum(fit$n), sum(fit$n.event), length(fit$n), sum(fit$n^2), 0))
    }
    if (method == "cox") {
        fit <- coxph(as.formula(paste(text, "+ strata(site)")), d, eps = 1e-11, iter.max = 50)
        size <- c(fit$n, -2 * fit$loglik[2])
    } else {
        fit <- glm(formula, method, d, epsilon = 1e-9)
        size <- c(nobs(fit), deviance(fit))
    }
    estimates <- na.omit(coef(fit))
    c(size, length(estimates), sum(estimates), sum(abs(estimates)))
}

lines <- mapply(function(...) {
    found <- tryCatch(suppressWarnings(answer(...)), error = function(e) NULL)
    paste(sprintf("%.9g", found), collapse = "\t")
}, cases$method, cases$formula, cases$where, cases$derived)
writeLines(lines, file.path(folder, "answers.tsv"))
