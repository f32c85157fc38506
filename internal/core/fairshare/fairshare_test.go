package fairshare

import "testing"

func TestRulesRoundAsDocumented(t *testing.T) {
	for _, c := range []struct {
		quota               Quota
		remainder, down, up int
	}{
		{Half, 0, 0, 0},
		{Half, 1, 0, 1},
		{Half, 10, 5, 5},
		{Half, 11, 5, 6},
		{Quarter, 1024, 256, 256},
		{Quarter, 1025, 256, 257},
		{ThreeQuarters, 12, 9, 9},
		{ThreeQuarters, 13, 9, 10},
		{SevenEighths, 100, 87, 88},
		{FifteenSixteenths, 100, 93, 94},
	} {
		if got := c.quota.OfTotal(c.remainder); got != c.down {
			t.Errorf("%+v: OfTotal returns %d", c, got)
		}
		for held := range c.remainder + 1 {
			free := c.remainder - held
			if got := c.quota.Allows(held, free); got != (held <= c.down) {
				t.Errorf("%+v: Allows(%d, %d) returns %t", c, held, free, got)
			}
			if got := c.quota.AllowsOneMore(held, free); got != (held < c.up) {
				t.Errorf("%+v: AllowsOneMore(%d, %d) returns %t", c, held, free, got)
			}
			want := c.down - held
			if held > c.down {
				want = c.up - held // the excess is rounded toward zero
			}
			if got := c.quota.Room(int64(held), int64(free)); got != int64(want) {
				t.Errorf("%+v: Room(%d, %d) returns %d, want %d", c, held, free, got, want)
			}
		}
	}
}

func TestOverdrawnResourceAllowsNothing(t *testing.T) {
	if ThreeQuarters.Allows(0, -1) || ThreeQuarters.AllowsOneMore(0, -1) || ThreeQuarters.Room(0, -4) != -3 {
		t.Error("a holder may take more although less than nothing is free")
	}
}
