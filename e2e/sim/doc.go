// Package sim runs scripts of operations and faults on a simulated cluster (package world), and
// compares every result with package model. It has only tests; README.md describes them.
package sim
