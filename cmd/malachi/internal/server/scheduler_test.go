package server

import "testing"

func TestProcsAreRaisedOnlyOnSmallMachines(t *testing.T) {
	for _, c := range []struct{ current, cpus, want int }{
		{1, 1, 4},
		{2, 2, 4},
		{4, 4, 0},
		{16, 16, 0},
		{2, 64, 0}, // a container with a CPU limit
	} {
		if got := chooseProcs(c.current, c.cpus); got != c.want {
			t.Errorf("%+v: got %d", c, got)
		}
	}
}
