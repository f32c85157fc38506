package runtime

// exact schedules the goroutines of a bubble. They have a queue of their own, so that the runtime's
// goroutines, which follow the real clock, cannot change their order. Only the one P uses it.
var exact struct {
	on, collecting bool
	gcPercent      int32

	// The states of the generators for the bubble, for other goroutines, and for the runtime.
	inside, outside, bootstrap uint64

	runnable int
	queue    [1 << 16]guintptr
}

// exactGarbage is the growth of the heap, beyond doubling, that starts a collection.
const exactGarbage = 64 << 20

func exactStart() {
	if gomaxprocs != 1 {
		return
	}
	exact.gcPercent = setGCPercent(-1)
	exact.on, exact.inside = true, 0
	isIdleInSynctest[waitReasonSyncMutexLock] = true
	isIdleInSynctest[waitReasonSyncRWMutexLock] = true
	isIdleInSynctest[waitReasonSyncRWMutexRLock] = true
}

func exactEnd() {
	if exact.on {
		exact.on = false
		setGCPercent(exact.gcPercent)
	}
}

// exactCollect is called while all goroutines of the bubble are blocked, so none can notice it.
func exactCollect() {
	if !exact.on || gcController.heapLive.Load() < 2*gcController.heapMarked+exactGarbage {
		return
	}
	self := getg()
	bubble := self.bubble
	self.bubble, exact.collecting = nil, true
	GC()
	self.bubble, exact.collecting = bubble, false
}

func exactEnqueue(gp *g) bool {
	if !exact.on || gp.bubble == nil {
		return false
	}
	exact.queue[exact.runnable].set(gp)
	exact.runnable++
	return true
}

// exactDequeue returns any runnable goroutine of the bubble, once no other one is waiting.
func exactDequeue(pp *p) *g {
	if exact.runnable == 0 || pp.runnext != 0 || pp.runqhead != pp.runqtail {
		return nil
	}
	i := 0
	if exact.runnable > 1 {
		i = int(uint32(exactNext(&exact.inside)) % uint32(exact.runnable))
	}
	next := exact.queue[i].ptr()
	exact.runnable--
	exact.queue[i] = exact.queue[exact.runnable]
	return next
}

// exactAddTimers adds the timers of a select to their heap in the order of its cases. The select
// itself would add them in the order of their addresses.
func exactAddTimers(cases []scase) {
	if !exact.on {
		return
	}
	for i := range cases {
		if c := cases[i].c; c != nil && c.timer != nil && c.timer.isFake {
			blockTimerChan(c)
			c.timer.blocked-- // the select counts itself
		}
	}
}

// exactState returns the generator of the caller, or nil on a system stack.
//
//go:nosplit
func exactState() *uint64 {
	switch self := getg(); {
	case self.bubble != nil:
		return &exact.inside
	case self == self.m.curg:
		return &exact.outside
	}
	return nil
}

// exactNext is SplitMix64.
//
//go:nosplit
func exactNext(state *uint64) uint64 {
	*state += 0x9e3779b97f4a7c15
	z := (*state ^ *state>>30) * 0xbf58476d1ce4e5b9
	z = (z ^ z>>27) * 0x94d049bb133111eb
	return z ^ z>>31
}

// exactHoldsAddress reports whether a key would let the allocator decide the order of a sync.Map.
func exactHoldsAddress(key *eface) bool {
	return key._type != nil && key._type.IsDirectIface() && inheap(uintptr(key.data))
}
