package telemetry

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/storage"
)

// sumSamples adds up the samples of a metric whose labels contain some text.
func sumSamples(t *testing.T, page, name, labels string) (series int, sum float64) {
	t.Helper()
	for _, m := range sample.FindAllStringSubmatch(page, -1) {
		var value float64
		if _, err := fmt.Sscan(m[3], &value); err != nil {
			t.Fatal(err)
		}
		if m[1] == name && strings.Contains(m[2], labels) {
			series, sum = series+1, sum+value
		}
	}
	return series, sum
}

func TestRefusalsHaveBoundedSeriesAndLoseNoCount(t *testing.T) {
	inv.Covers(t, "INV-N4")
	m := opened(t, 0)
	require := func(labels string, maxSeries int, wantSum float64) {
		t.Helper()
		series, sum := sumSamples(t, scrape(t, m), "malachi_calls_refused_total", labels)
		if series == 0 || series > maxSeries || sum != wantSum {
			t.Errorf("%s: %d series have %v refusals, want at most %d with %v", labels, series, sum, maxSeries, wantSum)
		}
	}
	require("", 1, 0)
	for i := range 100_000 {
		m.Refused(admission.Refusal{Reason: "TOPIC_NOT_FOUND", Topic: fmt.Sprint(i), IsWrite: true}, storage.TopicUID{})
	}
	require(`topic="_missing"`, 1, 100_000)
	for i := range 5000 {
		m.Refused(admission.Refusal{Reason: "PERMISSION_DENIED", Topic: fmt.Sprint(i), User: "noisy"}, uid(i))
	}
	require(`user="noisy"`, maxRefusalsPerUser+1, 5000)
	m.Refused(admission.Refusal{Reason: "PERMISSION_DENIED", Topic: "orders", User: "quiet"}, uid(1))
	require(`topic="orders",user="quiet"`, 1, 1)
	for i := range 5000 {
		m.Refused(admission.Refusal{Reason: "OVERLOADED", User: fmt.Sprint(i)}, storage.TopicUID{})
	}
	require(`reason="OVERLOADED"`, maxRefusalSeries, 5000)
}

func TestRefusedWriteCountsAsOneFailedBatch(t *testing.T) {
	m := opened(t, 0)
	m.Produced(uid(1), 1, 1, "NO_QUORUM", 0)
	m.Refused(admission.Refusal{Reason: "NO_QUORUM", IsWrite: true, HasBatches: true}, uid(1))
	m.Refused(admission.Refusal{Reason: "OVERLOADED", IsWrite: true}, uid(1))
	m.Refused(admission.Refusal{Reason: "INVALID_CURSOR"}, uid(1))
	page := scrape(t, m)
	for labels, want := range map[string]float64{"": 2, "NO_QUORUM": 1, "THROTTLED": 1} {
		if _, sum := sumSamples(t, page, "malachi_produce_batches_total", labels); sum != want {
			t.Errorf("%q has %v batches, want %v", labels, sum, want)
		}
	}
	if _, sum := sumSamples(t, page, "malachi_topic_produce_errors_total", ""); sum != 2 {
		t.Errorf("the topic has %v errors, want 2", sum)
	}
}

func TestRecentRefusalsAgeAndHideKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, key := opened(t, 0), access.NewKey([32]byte{1})
		for minute := range uint64(8) {
			m.Refused(admission.Refusal{Reason: "TOPIC_NOT_FOUND", Topic: key, ClientID: "\xff"}, storage.TopicUID{})
			got := m.RecentRefusals()[0]
			if got.GetCount() != min(minute+1, refusalMinutes) || got.GetTopic() == key || got.GetClientId() != "?" {
				t.Errorf("in minute %d: %v", minute, got)
			}
			<-time.After(time.Minute)
		}
		<-time.After(refusalLifetime)
		if recent := m.RecentRefusals(); len(recent) > 0 || strings.Contains(scrape(t, m), "TOPIC_NOT_FOUND") {
			t.Errorf("an idle series has stayed: %v", recent)
		}
	})
}
