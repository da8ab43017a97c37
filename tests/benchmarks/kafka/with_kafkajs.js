// `node with_kafkajs.js NODES NUMBERS COPIES`: see `clients.py`.

const { createInterface } = require("node:readline");
const { Kafka, logLevel } = require("kafkajs");

const [, , nodes, NUMBERS, COPIES] = process.argv;
const kafka = new Kafka({
  brokers: nodes.split(","),
  clientId: "shop",
  logLevel: logLevel.NOTHING,
  retry: { initialRetryTime: 20, maxRetryTime: 500, retries: 1000 }, // else it waits for up to 30 s
});
// A consumer looks for its group's next coordinator only once it has given up, and begins again.
const READER = {
  heartbeatInterval: 50, maxWaitTimeInMs: 50, retry: { initialRetryTime: 20, retries: 0 },
};

async function produce() {
  const producer = kafka.producer({ idempotent: true, maxInFlightRequests: 1 });
  await producer.connect();
  let waiting = [];
  const lines = createInterface({ input: process.stdin });
  const isOver = new Promise((resolve) => lines.on("close", resolve));
  lines.on("line", (line) => waiting.push(line));
  let hasEnded = false;
  isOver.then(() => (hasEnded = true));
  while (!hasEnded || waiting.length) {
    const numbers = waiting;
    waiting = [];
    if (numbers.length) {
      await producer.send({ topic: NUMBERS, messages: numbers.map((value) => ({ value })) });
      numbers.forEach((number) => console.log(`sent ${number}`));
    } else await new Promise((resolve) => setTimeout(resolve, 5));
  }
}

async function transactional() {
  for (;;) {
    const producer = kafka.producer({
      transactionalId: NUMBERS, idempotent: true, maxInFlightRequests: 1,
    });
    try {
      await producer.connect();
      return producer;
    } catch (error) {
      if (!error.retriable) throw error;
      console.log(`again ${error}`); // kafkajs does not retry InitProducerId on a lost connection
    }
  }
}

async function copy() {
  const consumer = kafka.consumer({ ...READER, groupId: NUMBERS });
  let producer = transactional();
  await consumer.connect();
  await consumer.subscribe({ topic: NUMBERS, fromBeginning: true });
  await consumer.run({
    autoCommit: false,
    eachBatchAutoResolve: false,
    eachBatch: async ({ batch, resolveOffset }) => {
      try {
        const transaction = await (await producer).transaction();
        const messages = batch.messages.map(({ value }) => ({ value }));
        await transaction.send({ topic: COPIES, messages });
        const offset = String(Number(batch.lastOffset()) + 1);
        const topics = [{ topic: NUMBERS, partitions: [{ partition: batch.partition, offset }] }];
        await transaction.sendOffsets({ consumerGroupId: NUMBERS, topics });
        await transaction.commit();
        resolveOffset(batch.lastOffset());
      } catch (error) {
        console.log(`again ${error}`);
        producer = transactional(); // it fences the one before
        throw new Error("read again what was not committed");
      }
    },
  });
}

async function consume() {
  const consumer = kafka.consumer({ ...READER, groupId: COPIES });
  await consumer.connect();
  await consumer.subscribe({ topic: COPIES, fromBeginning: true });
  await consumer.run({
    eachBatch: async ({ batch, resolveOffset }) => {
      batch.messages.forEach(({ value }) => console.log(`seen ${value}`));
      resolveOffset(batch.lastOffset());
    },
  });
}

copy();
consume();
produce();
