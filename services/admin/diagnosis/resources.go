package diagnosis

import (
	"fmt"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
)

// checkJobs reports each job that has panicked once, because one bug usually affects all brokers.
func (a *assessment) checkJobs() {
	reported := map[string]bool{}
	for _, b := range a.Status.GetBrokers() {
		for _, job := range a.Reports[b.GetId()].GetPanickedJobs() {
			if reported[job.GetName()] {
				continue
			}
			reported[job.GetName()] = true
			subject := ""
			if job.GetTopic() != "" {
				subject = " for topic " + job.GetTopic()
			}
			c := a.add("MalachiJobPanics", "The background job %s has panicked%s, and is being retried.",
				job.GetName(), subject)
			c.Broker = b.GetId()
			linkTopic(c, job.GetTopic())
			c.Detail = fmt.Sprintf("Broker %s counts %s, the last one %s ago. This is a bug: report it with the "+
				"stack from that broker's log.",
				a.nameBroker(b), count(job.GetPanics(), "panic"), formatSeconds(job.GetAgeSeconds()))
		}
	}
}

// checkShortages reports the brokers that lack memory or connections for their clients.
func (a *assessment) checkShortages() {
	for _, b := range a.Status.GetBrokers() {
		r := a.Reports[b.GetId()]
		for _, budget := range r.GetExhaustedBudgets() {
			text := "has exhausted its memory budget for " + budget.GetName() + " in the last minute"
			a.addBroker(b, "MalachiMemoryBudgetExhausted", text, describeHolder(budget))
		}
		if refused := r.GetRefusedConnections(); refused != nil {
			detail := fmt.Sprintf("Its limit is %d, of which the client %s held %d.",
				refused.GetLimit(), refused.GetHost(), refused.GetHostConnections())
			a.addBroker(b, "MalachiConnectionsRefused", "has refused new connections in the last minute", detail)
		}
	}
}

func describeHolder(budget *intrav1.ExhaustedBudget) string {
	switch holder, topic := budget.GetHolder(), budget.GetTopic(); {
	case holder != "" && topic != "":
		return fmt.Sprintf("The readers of topic %s, as user %q, held the most.", topic, holder)
	case topic != "":
		return fmt.Sprintf("The readers of topic %s held the most.", topic)
	case holder != "":
		return fmt.Sprintf("The client %q held the most.", holder)
	}
	return ""
}
