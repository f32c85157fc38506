package admission

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/storage"
)

func TestShortageNamesWhoCausedIt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b, cause := newBudget(100<<20), Account{Owner: "cause"}
		b.add(cause, 50<<20)
		b.add(Account{Owner: "reader", readers: readers{user: "reader", topic: storage.TopicUID{1}}}, 30<<20)
		time.AfterFunc(2*longWait, func() { b.release(cause, 50<<20) })
		granted := b.acquire(t.Context(), Account{Owner: "victim"}, 40<<20, time.Minute, false)
		if s := b.readShortages(); !granted || s.Calls != 1 || s.Holder != "cause" || !s.Topic.IsZero() {
			t.Errorf("granted: %v; the shortage is reported as %+v", granted, s)
		}
	})
}
