package sim

import (
	"reflect"
	"runtime"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/sim/world"
)

func requireExact(t *testing.T) {
	if !world.IsExact() {
		t.Skip("it needs the toolchain of e2e/sim/exactgo")
	}
}

func TestSeedRepeatsExactly(t *testing.T) {
	requireExact(t)
	s := generate(chooseFirstSeed(), *stepCount)
	if first, second := execute(s), execute(s); first.digest == "" || first.digest != second.digest {
		t.Errorf("seed %d gives different runs:\n%s\n%s", s.seed, first.output, second.output)
	}
}

// The addresses of timers differ between runs, so they must not decide which fires first.
func TestSelectOfTimersRepeatsExactly(t *testing.T) {
	requireExact(t)
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	listWinners := func(ascending bool) string {
		var winners strings.Builder
		synctest.Test(t, func(*testing.T) {
			for range 64 {
				a, b := time.After(time.Second), time.After(time.Second)
				if ascending != (reflect.ValueOf(a).Pointer() < reflect.ValueOf(b).Pointer()) {
					a, b = b, a
				}
				select {
				case <-a:
					winners.WriteString("a")
				case <-b:
					winners.WriteString("b")
				}
			}
		})
		return winners.String()
	}
	if first, second := listWinners(true), listWinners(false); first != second {
		t.Errorf("the order depends on the addresses:\n%s\n%s", first, second)
	}
}
