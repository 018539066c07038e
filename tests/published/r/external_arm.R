# Writes external_arm.csv, the answers for tests/published/test_external_arm.py. Run it in this folder.
suppressMessages({library(survival); library(survey); library(sandwich)})
d <- subset(read.csv("colon.csv"), rx != "Lev" & !is.na(nodes))
d <- subset(d, rx == "Lev+5FU" | age > 60 | X %% 3 == 0)  # the external controls are older
d <- transform(d, arm = ifelse(rx == "Obs", "control", "treated"), months = ceiling(time / 30))
d$outcome <- factor(d$status * (1 + d$sex), 0:2)
p <- fitted(glm(arm == "treated" ~ age + sex + node4, binomial, d, epsilon = 1e-14))
d$w <- ifelse(d$arm == "treated", 1 / p, 1 / (1 - p))

found <- NULL
keep <- function(name, values) found <<- rbind(found, data.frame(name, value = sprintf("%.12g", c(values))))

for (level in c("control", "treated")) {
    own <- subset(d, arm == level)
    design <- svydesign(~1, weights = ~w, data = own)
    keep(paste("size", level), c(sum(own$w), sum(own$w)^2 / sum(own$w^2)))
    keep(paste("age", level), c(svymean(~age, design), sqrt(svyvar(~age, design))))
    keep(paste("quantiles", level), coef(svyquantile(~age, design, c(0.25, 0.5, 0.75), ci = FALSE)))
    keep(paste("shares", level), svymean(~factor(obstruct), design))

    curve <- survfit(Surv(months, status) ~ 1, own, weights = w, robust = TRUE, conf.type = "log-log")
    with(summary(curve), keep(paste("curve", level), rbind(time, surv, lower, upper)))
    keep(paste("median", level), unlist(quantile(curve, 0.5)))
    curves <- survfit(Surv(months, outcome) ~ 1, own, weights = w, robust = TRUE)
    at <- curves$n.event[, 2] > 0
    keep(paste("incidence", level), rbind(curves$time, curves$pstate[, 2], curves$std.err[, 2])[, at])
}
keep("log-rank", coxph(Surv(months, status) ~ arm, d, weights = w, robust = TRUE, ties = "breslow")$rscore)
keep("log-rank of four", coxph(Surv(months, status) ~ arm * sex, d, weights = w, robust = TRUE, ties = "breslow")$rscore)

estimates <- function(fit, covariance = vcov(fit)) rbind(coef(fit), sqrt(diag(covariance)))
keep("cox", estimates(coxph(Surv(months, status) ~ arm, d, weights = w)))
keep("cox adjusted", estimates(coxph(Surv(months, status) ~ arm + age + node4, d, weights = w)))
keep("cox unweighted", estimates(coxph(Surv(months, status) ~ arm + age, d, robust = TRUE)))
keep("cox counts", estimates(coxph(Surv(months, status) ~ arm + age, d, weights = extent)))
fit <- suppressWarnings(glm(status ~ arm, binomial, d, weights = w, epsilon = 1e-14))
keep("glm", estimates(fit, vcovHC(fit, "HC0")))
keep("glm model", estimates(fit))
keep("glm counts", estimates(glm(status ~ arm, binomial, d, weights = extent, epsilon = 1e-14)))
write.csv(found, "external_arm.csv", row.names = FALSE, quote = FALSE)
