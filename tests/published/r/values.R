# Writes the tables of this folder, and what R makes of them: Rscript values.R
library(survival)
colon <- subset(colon, etype == 2, -c(id, study, etype))
birthwt <- subset(MASS::birthwt, select = -bwt)
infert <- subset(infert, select = -c(stratum, pooled.stratum))
survey <- MASS::survey
values <- NULL
keep <- function(table, method, found) {
  values <<- rbind(values, data.frame(table, method, term = rownames(found), value = found[, 1], error = found[, 2]))
}
written <- function(name) {
  write.csv(get(name), paste0(name, ".csv"))
  read.csv(paste0(name, ".csv"), row.names = 1)
}
exact <- glm.control(epsilon = 1e-12)
keep("birthwt", "glm", coef(summary(glm(low ~ ., binomial, written("birthwt"), control = exact))))
keep("infert", "glm", coef(summary(glm(case ~ ., binomial, written("infert"), control = exact))))
keep("survey", "glm", coef(summary(glm(Height ~ ., gaussian, written("survey")))))
groups <- c(lung = "sex", veteran = "trt", colon = "rx")
for (name in names(groups)) {
  rows <- written(name)
  site <- (seq_len(nrow(rows)) - 1) %% 3
  terms <- c(setdiff(names(rows), c("time", "status")), "strata(site)")
  keep(name, "cox", coef(summary(coxph(reformulate(terms, "Surv(time, status)"), rows)))[, c(1, 3)])
  by <- reformulate(groups[name], "Surv(time, status)")
  curves <- summary(survfit(by, rows, conf.type = "log-log"))$table
  keep(name, "median", cbind(curves[, "median"], NA))
  keep(name, "median_low", cbind(curves[, "0.95LCL"], NA))
  keep(name, "median_high", cbind(curves[, "0.95UCL"], NA))
  keep(name, "log-rank", rbind(all = c(survdiff(by, rows)$chisq, NA)))
}
write.csv(values, "values.csv", row.names = FALSE)
