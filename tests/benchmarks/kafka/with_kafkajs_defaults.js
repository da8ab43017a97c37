// `node with_kafkajs_defaults.js NODES NUMBERS`: see `clients.py`.

const { createInterface } = require("node:readline");
const { setTimeout: sleep } = require("node:timers/promises");
const { Kafka, logLevel } = require("kafkajs");

const [, , nodes, topic] = process.argv;
const kafka = new Kafka({ brokers: nodes.split(","), clientId: "shop", logLevel: logLevel.NOTHING });

async function send(producer, value) {
  for (;;) {
    try {
      return await producer.send({ topic, messages: [{ value }] });
    } catch (error) {
      console.log(`again ${error}`); // its own five retries last about ten seconds
      await sleep(100);
    }
  }
}

async function produce() {
  const producer = kafka.producer();
  await producer.connect();
  for await (const number of createInterface({ input: process.stdin })) {
    await send(producer, number);
    console.log(`sent ${number}`);
  }
}

async function consume() {
  const consumer = kafka.consumer({ groupId: topic });
  consumer.on(consumer.events.CRASH, ({ payload: { error, restart } }) => {
    if (!restart) {
      console.log(`the consumer stopped: ${error.stack}`);
      process.exit(1);
    }
  });
  await consumer.connect();
  await consumer.subscribe({ topic, fromBeginning: true });
  await consumer.run({ eachMessage: async ({ message }) => console.log(`seen ${message.value}`) });
}

consume();
produce();
