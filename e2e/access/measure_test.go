package access

import (
	"flag"
	"slices"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

var measure = flag.Bool("measure", false, "run TestDelayOfARevocation")

// The test prints a figure for docs/reference/measurements.md.
func TestDelayOfARevocation(t *testing.T) {
	if !*measure {
		t.Skip("needs -measure")
	}
	c := startCluster(t, 3)
	c.addTopics("shop.a")
	web := c.addChatUser("web")
	var delays []time.Duration
	for round := range 30 {
		token := c.createPageToken(web, "ann", round%3)
		var streams []func() (*v1.FollowResponse, error)
		for n := range 30 {
			streams = append(streams, c.as(token, n%3).follow(t, "news", "ann/1"))
			check(t, failure(streams[n]()))
		}
		began := time.Now()
		testcluster.Call(t, c.as(web, round%3).RevokeSubject, &v1.RevokeSubjectRequest{Subject: "ann"})
		for _, receive := range streams {
			for err := error(nil); err == nil; {
				_, err = receive()
			}
		}
		delays = append(delays, time.Since(began))
	}
	slices.Sort(delays)
	t.Logf("the last stream has ended after %v (median), and %v at most", delays[len(delays)/2], slices.Max(delays))
}
