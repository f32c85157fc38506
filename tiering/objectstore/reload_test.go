package objectstore_test

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/tiering/objectstore"
)

func TestCredentialsAreReloadedAtALimitedRate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var r objectstore.Reloader[string]
		file, loads := "", 0
		expect := func(want string, wantLoads int) {
			t.Helper()
			got, err := r.Get(func() (string, error) {
				loads++
				if file == "" {
					return "", errors.New("no file")
				}
				return file, nil
			})
			if got != want || (err != nil) != (want == "") || loads != wantLoads {
				t.Errorf("got %q, %v after %d loads; want %q after %d", got, err, loads, want, wantLoads)
			}
		}
		expect("", 1)
		file = "late"
		expect("", 1)
		<-time.After(time.Minute)
		expect("late", 2)
		file = "rotated"
		expect("late", 2)
		r.Invalidate()
		expect("rotated", 3)
		file = ""
		r.Invalidate()
		expect("rotated", 3)
		<-time.After(time.Minute)
		expect("rotated", 4)
	})
}
